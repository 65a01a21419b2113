"""Under Django's tests, an app whose handlers need a test app is built without them, so that it can still publish."""

from typing import Annotated
from unittest.mock import Mock

import pytest
from sqlalchemy.ext.asyncio import AsyncSession

from streamfw import App, State, subscriber
from streamfw.testing._memory import FakeBroker
from streamfw_postgres import Pool, Transaction


@pytest.fixture(autouse=True)
def on_a_stand_in(monkeypatch):
    sandbox = Mock(fake_brokers=lambda app: {"default": FakeBroker("default", None, None, None)})
    monkeypatch.setattr("streamfw.app.application.current_sandbox", lambda: sandbox)


@pytest.mark.parametrize(
    ("kind", "transactional"), [(Pool, False), (Transaction, True), (Transaction, "db"), (AsyncSession, True)]
)
def test_a_handler_that_needs_a_test_app_is_left_out(kind, transactional):
    @subscriber("orders", transactional=transactional)
    async def ship(order: int, sql: kind) -> None: ...

    built = App(ship, brokers={"db": FakeBroker("db", None, None, None)}).build()
    assert not built.subscribers
    assert "no handler of this app runs outside a test app" in built.warnings[-1]


def test_another_mistake_is_raised_whatever_its_text():
    @subscriber("TestApp(")
    async def ship(order: int, pages: Annotated[int, State]) -> None: ...

    with pytest.raises(ExceptionGroup, match="takes int from the lifespan"):
        App(ship).build()
