"""A source of rows while a suspect runs alone."""

import asyncio

import pytest

from streamfw import App, subscriber
from streamfw_postgres import PostgresBroker, Queue
from tests.helpers import eventually, pumps_of

pytestmark = [pytest.mark.postgres, pytest.mark.usefixtures("migrated")]


@pytest.mark.timeout(60)
@pytest.mark.parametrize("form", ["rowlock", "advisory"])
async def test_a_fetch_waits_while_the_crash_guard_of_its_own_subscriber_isolates(database, form):
    seen = []

    @subscriber(Queue("orders", form=form))
    async def ship(order: int) -> None:
        seen.append(order)

    async with App(ship, name="shop", broker=PostgresBroker(database.dsn, poll=0.05)).running() as app:
        (pump,) = pumps_of(app)
        await pump.control.solo.enter(pump.control, 0)
        await asyncio.sleep(0.3)  # A fetch that does not wait would never let this sleep end.
        await app.publish("orders", 1)
        pump.control.solo.leave()
        await eventually(lambda: seen == [1])
