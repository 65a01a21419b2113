"""The reachability of a broker, as all its subscribers and publishers see it."""

import asyncio
from collections.abc import Sequence

import pytest

from streamfw import App, subscriber
from streamfw.engine.health.reachability import FORGET_AFTER_SECONDS, UNHEALTHY_AFTER_SECONDS, Reachability
from streamfw.engine.publishing import transmitter
from streamfw.errors import Blocked, PublishError, Rejected, SettleBlocked, SettleError, Unavailable
from streamfw.memory.broker import MemoryBroker, MemoryConnection
from streamfw.message import Outgoing
from streamfw.outcome import Ack
from streamfw.util.signal import Signal
from tests.core.rig import FakeSource, Order, away, prepared, pumping
from tests.helpers import eventually, pumps_of


async def _nothing(order: Order) -> None: ...


@pytest.mark.virtual_time
async def test_the_first_success_ends_the_pauses_of_all_others() -> None:
    now = 100.0
    reachability = Reachability(lambda: now)
    pauses = [asyncio.create_task(reachability.back_off(Signal(), 60)) for _ in range(3)]
    await asyncio.sleep(0)
    reachability.record_reached()
    await asyncio.wait_for(asyncio.gather(*pauses), 1)
    late = asyncio.create_task(reachability.back_off(Signal(), 60))
    await asyncio.sleep(0)
    reachability.record_reached()  # at once again: a source that opens and breaks must not keep the others busy
    await asyncio.sleep(0)
    assert not late.done()
    now += 1
    reachability.record_reached()
    await asyncio.wait_for(late, 1)


def test_publishing_is_unhealthy_after_some_seconds_and_not_for_ever() -> None:
    now = 0.0
    reachability = Reachability(lambda: now)
    reachability.record_publish_error(Rejected("the message's own fault"))
    now = UNHEALTHY_AFTER_SECONDS + 1
    assert reachability.health().ok
    reachability.record_publish_error(Unavailable("disk full"))
    assert reachability.health().ok, "it may be over in a moment"
    now += UNHEALTHY_AFTER_SECONDS
    assert not reachability.health().ok
    assert "disk full" in reachability.health().detail
    now += FORGET_AFTER_SECONDS + 1
    assert reachability.health().ok, "nobody has tried since"
    reachability.record_publish_error(Unavailable("disk full"))
    reachability.record_publish_success()
    assert reachability.health().ok


@pytest.mark.parametrize("was_reached", [False, True])
def test_a_forgotten_failure_does_not_count_for_a_new_one(was_reached: bool) -> None:
    now = 0.0
    reachability = Reachability(lambda: now)
    reachability.record_publish_error(Unavailable("away"))
    if was_reached:
        reachability.record_reached()
    now += FORGET_AFTER_SECONDS + 1
    reachability.record_publish_error(Unavailable("away again"))
    assert reachability.health().ok
    now += UNHEALTHY_AFTER_SECONDS
    assert reachability.health().detail == f"publishing has failed for {UNHEALTHY_AFTER_SECONDS:.0f} s: away again"


@pytest.mark.parametrize(("error", "is_over"), [(Unavailable("away"), True), (Blocked("memory alarm"), False)])
def test_the_end_of_an_outage_needs_no_publish_to_show_in_health(error, is_over):
    now = 0.0
    reachability = Reachability(lambda: now)
    reachability.record_publish_error(error)
    now += UNHEALTHY_AFTER_SECONDS
    assert not reachability.health().ok
    reachability.record_reached()
    assert reachability.health().ok == is_over
    reachability.record_publish_error(error)
    assert not reachability.health().ok, "publishing has failed all along"


async def test_a_subscriber_is_back_with_the_first_other_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("streamfw.engine.runtime.fetcher.backoff", lambda attempt: 60.0)
    shared = Reachability()
    one, two = FakeSource(prepared(3)), FakeSource(prepared(3))
    one.fail_fetch(away())
    async with pumping(_nothing, one, reachability=shared, alone=False) as rig:
        await eventually(lambda: rig.pump.troubles)
        async with pumping(_nothing, two, reachability=shared, alone=False) as other:
            await other.all_ended(3)
            shared.record_reached()  # as after a publish, or a source that was opened again
            await rig.all_ended(3)
    assert one.outcomes(Ack) == [0, 1, 2]


async def test_a_blocked_settlement_is_tried_again_and_holds_up_nobody(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("streamfw.engine.runtime.settler.BLOCKED_RETRY_SECONDS", 0.05)
    source = FakeSource(prepared(20))
    tries = 0
    settle = source.settle

    async def blocked(settlements: Sequence[object]) -> Sequence[SettleError]:
        nonlocal tries
        held = [s for s in settlements if s.delivery.position == 3]  # type: ignore[attr-defined]
        if not held or tries == 3:
            return await settle(settlements)  # type: ignore[arg-type]
        tries += 1
        others = [s for s in settlements if s not in held]
        if others:
            await settle(others)  # type: ignore[arg-type]
        return [SettleBlocked(held[0].delivery, "locked")]  # type: ignore[attr-defined]

    source.settle = blocked  # type: ignore[method-assign]
    async with pumping(_nothing, source) as rig:
        await eventually(lambda: len(source.outcomes(Ack)) == 19)
        await rig.all_ended(20)
        await eventually(lambda: rig.pump.counters.acked == 20)
        assert (rig.pump.counters.settled, rig.pump.counters.lost, rig.pump.in_flight) == (20, 0, 0)
    assert tries == 3


async def test_a_drain_that_gives_blocked_settlements_up_says_so(monkeypatch, caplog):
    monkeypatch.setattr("streamfw.engine.runtime.pump.GRACE_SECONDS", 0.05)
    source = FakeSource(prepared(1))
    tried = asyncio.Event()

    async def blocked(settlements):
        tried.set()
        return [SettleBlocked(one.delivery, "locked") for one in settlements]

    source.settle = blocked
    async with pumping(_nothing, source) as rig:
        await tried.wait()
        await rig.drain(0)
    assert "the drain ends without having settled 1 finished message," in caplog.text


async def test_what_waits_to_be_published_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transmitter, "FEW_MESSAGES", 3)
    monkeypatch.setattr(transmitter, "MAX_IN_FLIGHT_BYTES", 2)
    gate = asyncio.Event()
    publish = MemoryConnection.publish

    async def slow(self: MemoryConnection, messages: Sequence[Outgoing]) -> Sequence[PublishError | None]:
        await gate.wait()
        return await publish(self, messages)

    monkeypatch.setattr(MemoryConnection, "publish", slow)
    async with App(brokers={"default": MemoryBroker()}).running() as app:
        waiting = [asyncio.create_task(app.publish("q", number)) for number in range(5)]
        await asyncio.sleep(0)
        with pytest.raises(Unavailable, match="5 messages wait already"):
            await app.publish("q", 6)
        gate.set()
        await asyncio.gather(*waiting)
        await app.publish("q", 7)


async def test_a_handler_that_swallows_its_timeout_is_told_of_and_cancelled_again(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("streamfw.engine.runtime.handler_timeouts.CANCEL_INTERVAL", 0.05)
    cancelled, stubborn = 0, True

    @subscriber("q", timeout=0.05, attempts=1)
    async def handle(number: int) -> None:
        nonlocal cancelled
        while stubborn:
            try:
                await asyncio.sleep(60)
            except asyncio.CancelledError:
                cancelled += 1

    async with App(handle, brokers={"default": MemoryBroker()}).running() as app:
        await app.publish("q", 1)
        await eventually(lambda: cancelled >= 4)
        assert pumps_of(app)[0].worker_pool.handler_timeouts.count == 1
        assert not app.health().ok
        assert "cannot be cancelled" in next(iter(app.health().subscribers.values())).detail
        stubborn = False
        await eventually(lambda: app.health().ok)
    assert caplog.text.count("swallowed its cancellation") == 1
