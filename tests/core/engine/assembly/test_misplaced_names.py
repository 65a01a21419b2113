"""Something else in the place of a handler, and a handler in the place of a name."""

import json

import pytest
from pydantic import PostgresDsn

from streamfw import App, Publisher, subscriber
from streamfw.jobs import Jobs
from streamfw.memory import MemoryBroker
from tests.core.app.test_first_steps import mistakes


@subscriber("orders")
async def ship(order: int): ...


@pytest.mark.parametrize(
    "given",
    [
        "postgres://me:secret@localhost/db",
        "host=db password=secret",
        PostgresDsn("postgresql://me:secret@localhost/db"),
        MemoryBroker(),
        Jobs("orders"),
        Publisher("receipts"),
        json,
    ],
)
def test_a_positional_argument_of_the_app(given):
    text = mistakes(App(given, ship))
    assert f"not {type(given).__name__}: App takes all else by keyword" in text
    assert "secret" not in text


def test_jobs_of_a_handler():
    def warnings(*names):
        return App(ship, broker="memory://", components=[Jobs(*names)]).build().warnings

    assert "Jobs('orders')" in mistakes(App(ship, components=[Jobs("ship")]))
    assert warnings("orders", "ship") == warnings("of another app") == warnings(ship) == []
