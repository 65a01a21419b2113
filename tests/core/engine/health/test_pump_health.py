"""A pump is unhealthy while nothing can move, and no longer."""

import pytest

from streamfw.errors import BrokerUnavailable
from streamfw.outcome import NotBegun, Retry
from tests.core.engine.runtime.test_pump import FakeSource, Order, Policy, prepared, pumping
from tests.helpers import eventually


@pytest.mark.parametrize("limit", [{"held": 50}, {"max_bytes": 1000}])
async def test_health_fails_while_retries_leave_no_room(limit, caplog):
    mended = False

    async def handle(order: Order) -> None:
        if not mended:
            raise Retry(after=0.05)

    source = FakeSource(prepared(400, lambda n: "one"))
    async with pumping(handle, source, ordered=True, prefetch=20, policy=Policy(), **limit) as rig:
        await eventually(lambda: rig.pump.counters.retried > 3 and not rig.pump.health().ok)
        assert "no others are fetched" in rig.pump.health().detail
        mended = True
        await rig.all_ended(400)
        assert rig.pump.health().ok
    assert caplog.text.count("fetching stops") <= 1


async def test_health_recovers_when_the_transactions_of_another_store_open_again():
    away = True

    async def handle(order: Order):
        return NotBegun(BrokerUnavailable("away")) if away else None

    async with pumping(handle, FakeSource(prepared(1, lambda n: "one"))) as rig:
        await eventually(lambda: not rig.pump.health().ok)
        away = False
        await eventually(lambda: rig.pump.health().ok)
