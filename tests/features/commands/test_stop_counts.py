"""The last line of the log counts what the stop has done, and not what happened before it."""

import asyncio
import logging

import pytest

from streamfw import App, Drop, Template, subscriber
from tests.helpers import eventually, pumps_of
from tests.local_brokers import waiting


@pytest.mark.sampled
@pytest.mark.parametrize("source", ["orders.eu", Template("orders.{region}")], ids=["fixed", "template"])
async def test_the_counts_are_those_of_the_stop(local_url, caplog, source):
    began = []

    @subscriber(source, workers=2, prefetch=10)
    async def ship(order: str) -> Drop | None:
        began.append(order)
        if order == "ends in the stop":
            await eventually(lambda: pump.state == "draining")
        if order == "is cancelled":
            await asyncio.Event().wait()
        return Drop() if order == "is dropped" else None

    app = App(ship, name="shop", broker=local_url, drain_timeout=1.0)
    caplog.set_level(logging.INFO, "streamfw")
    async with app.running():
        if source != "orders.eu":
            await app.subscribe(ship, region="eu")
        (pump,) = pumps_of(app)
        await app.publish_many("orders.eu", ["is done", "is done", "is dropped"])
        await eventually(lambda: pump.counters.settled == 3)
        await app.publish_many("orders.eu", ["ends in the stop", "is cancelled", "waits", "waits"])
        await eventually(lambda: pump.counters.fetched == 7 and len(began) == 5)

    (stop,) = [record for record in caplog.records if "has stopped" in record.getMessage()]
    assert stop.getMessage() == (
        "shop has stopped. During the stop: 1 acknowledged, 0 failed and tried again, 0 dead letters, 0 dropped, "
        "3 released"
    )
    assert (stop.acked, stop.released) == (1, 3)
    if not local_url.startswith("memory"):
        async with App(broker=local_url).running() as reader:
            assert len(await waiting(reader, "orders.eu", "shop")) == 3
