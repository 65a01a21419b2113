"""What sources and other pumps can ask of a pump: pauses that come from elsewhere, giving keys back, standing aside."""

import asyncio

import msgspec
import pytest

from streamfw import Message
from streamfw.contracts.solo import Solo
from streamfw.outcome import RELEASE, Retry
from streamfw.vocabulary.declaration import Batch
from tests.core.rig import BARE, NATIVE, FakeSource, Order, prepared, pumping, turns
from tests.helpers import eventually

HOUR = 3600


class Pausing(FakeSource):
    """Has stored a pause for the message at one position."""

    paused, seconds = 0, HOUR

    async def fetch(self, limit, max_bytes):
        batch = await super().fetch(limit, max_bytes)
        for one in batch:
            if one.position == self.paused:
                self.delivery = one
                self.pump.postpone(one, self.seconds)
        return batch


def recorder(handled, batch):
    async def single(order: Order):
        handled.append(order.id)

    async def several(orders: list[Order]):
        handled.extend(order.id for order in orders)

    return several if batch else single


@pytest.mark.parametrize("batch", [None, Batch(10, 0.0)])
@pytest.mark.parametrize(
    ("ordered", "holds", "waiting"), [(True, True, [2, 4]), (True, False, [2]), (False, True, [2])]
)
async def test_a_postponed_message_waits_in_its_place(batch, ordered, holds, waiting):
    source, handled = Pausing(prepared(6, (lambda n: f"k{n % 2}") if ordered else None), BARE), []
    source.paused = 2
    options = {"ordered": ordered, "batch": batch, "retries_hold_key": holds, "start": False}
    async with pumping(recorder(handled, batch), source, **options) as rig:
        source.pump = rig.pump.control
        rig.pump.start()
        await eventually(lambda: len(source.ended) == 6 - len(waiting) and rig.pump.control.held[0] == len(waiting))
        assert sorted(handled) == sorted({*range(6)} - {*waiting})
        assert 0 < rig.pump.control.pause_left(source.delivery) <= HOUR
        rig.pump.lanes.end_delay(source.delivery)
        await rig.all_ended(6)
        assert handled[-len(waiting) :] == waiting


@pytest.mark.parametrize("fails_in_the_drain", [False, True])
async def test_a_source_learns_count_and_pause_of_a_retry_until_it_is_closed(fails_in_the_drain):
    noted, at_close = [], []

    class Storing(FakeSource):
        def note_attempt(self, delivery):
            noted.append((delivery, delivery.attempt, rig.pump.control.pause_left(delivery)))

        async def close(self):
            at_close.extend(rig.pump.control.take_waiting(lambda _: True))
            await super().close()

    async def handler(order: Order):
        await eventually(lambda: "stop" in source.calls or not fails_in_the_drain)
        return Retry(after=HOUR)

    source = Storing(prepared(1, lambda n: "k"))
    async with pumping(handler, source, ordered=True) as rig:
        await eventually(lambda: rig.pump.worker_pool.busy_workers if fails_in_the_drain else noted)
        await rig.drain(HOUR)
    ((delivery, attempt, pause),) = noted
    assert attempt == 2 and HOUR / 2 < pause <= HOUR
    assert [(one.delivery, one.seconds > HOUR / 2, one.holds_key) for one in at_close] == [(delivery, True, True)]


async def test_whole_keys_are_given_back_and_a_fetch_under_way_does_not_overtake_them():
    source = FakeSource(prepared(6, lambda n: f"k{n % 3}"), msgspec.structs.replace(NATIVE, release_keys=True))
    may_settle, may_end, released = asyncio.Event(), asyncio.Event(), []

    async def before_settle(settlements):
        released.extend(one.delivery.position for one in settlements if one.outcome is RELEASE)
        await may_settle.wait()

    async def handler(message: Message):
        await may_end.wait()

    source.before_settle = before_settle
    async with pumping(handler, source, ordered=True) as rig:
        await eventually(lambda: released)
        assert released == [1, 2, 4, 5], "the running key stays, with its later message"
        source.add(*prepared(1, lambda n: "k1", start=6))
        await eventually(lambda: rig.pump.counters.released == 5)
        may_end.set()
        await eventually(lambda: rig.pump.queue.has_idle_worker)
        assert len(source.limits) == 2, "no fetch begins before the releases are settled"
        may_settle.set()
        await rig.all_ended(7)


class GivingBack(FakeSource):
    """Asks for the waiting messages as soon as no worker is idle, as if another process were free."""

    async def fetch(self, limit, max_bytes):
        if self.pump.defer_if_busy(known=True):
            self.pump.give_back_unbegun()
        return await super().fetch(limit, max_bytes)


@pytest.mark.parametrize(("batch", "surplus"), [(None, {1, 2}), (Batch(2, 0.0), {2}), (Batch(5, 0.0), set())])
async def test_a_worker_that_is_waking_keeps_its_messages_when_the_others_are_given_back(batch, surplus):
    source = GivingBack([])
    async with pumping(recorder([], batch), source, batch=batch, start=False) as rig:
        source.pump = rig.pump.control
        rig.pump.start()
        await eventually(lambda: rig.pump.queue.has_idle_worker)
        source.add(*prepared(3))
        await eventually(lambda: len(source.settlements) >= 3)
    assert {one.delivery.position for one in source.settlements if one.outcome is RELEASE} == surplus


async def test_a_pump_stands_aside_for_another_whatever_its_source_does():
    solo, handled, source = Solo(), [], FakeSource([])
    async with pumping(recorder(handled, None), source, start=False) as rig:
        rig.pump.control.solo = solo
        rig.pump.start()
        await eventually(lambda: source.fetching)
        assert await solo.enter("another pump", HOUR)
        source.add(*prepared(2))
        await eventually(lambda: rig.pump.in_flight == 2)
        rig.pump.control.hold()
        rig.pump.control.release()
        await turns(20)
        assert not handled and not source.fetching
        rig.pump.control.hold()
        solo.leave()
        await turns(20)
        assert not handled, "its source still holds it"
        rig.pump.control.release()
        await rig.all_ended(2)


async def test_health_names_the_key_that_leaves_no_room():
    async def handler(message: Message):
        return Retry(after=HOUR)

    source = FakeSource(prepared(30, lambda n: "few" if n < 2 else "many"))
    async with pumping(handler, source, ordered=True, held=100) as rig:
        await eventually(lambda: rig.pump.control.held == (30, 100))
        assert rig.pump.health().ok
        rig.pump.control.crowded("the window is full")
        assert "(the window is full); key 'many' has 28 of them" in rig.pump.health().detail
        rig.pump.control.crowded(None)
        source.add(*prepared(70, lambda n: "many", start=30))
        await eventually(lambda: not rig.pump.health().ok)
        assert "key 'many' has 98 of them" in rig.pump.health().detail


async def test_a_retry_that_falls_due_waits_while_a_suspect_of_its_pump_is_alone():
    attempts = []

    async def handler(message: Message):
        attempts.append(message.attempt)
        return Retry(after=HOUR) if message.attempt == 1 else None

    source = FakeSource(prepared(1, lambda n: "k"))
    async with pumping(handler, source, ordered=True) as rig:
        await eventually(lambda: rig.pump.control.held[0])
        assert await rig.pump.control.solo.enter(rig.pump.control, HOUR)
        rig.pump.lanes.end_delay(*source.out.values())
        await turns(20)
        assert attempts == [1]
        rig.pump.control.solo.leave()
        await rig.all_ended(1)


@pytest.mark.parametrize(("count", "has_room"), [(6, True), (7, False)])
async def test_a_pump_tells_whether_it_can_fetch_while_a_settlement_runs(count, has_room):
    told, settling, may_settle = [], asyncio.Event(), asyncio.Event()

    class Delaying(FakeSource):
        async def fetch(self, limit, max_bytes):
            batch = await super().fetch(limit, max_bytes)
            told.append(rig.pump.control.has_room_after(len(batch)))
            return batch

        async def settle(self, settlements):
            settling.set()
            await may_settle.wait()
            return await super().settle(settlements)

    async def handler(message: Message): ...

    async with pumping(handler, Delaying(prepared(count)), prefetch=8) as rig:
        await settling.wait()
        await eventually(lambda: rig.pump.queue.has_idle_worker)
        may_settle.set()
        assert told == [has_room]
        assert (rig.pump.budget.messages_to_fetch() > 0) == has_room


async def test_a_delivery_is_at_work_while_its_job_record_is_stored():
    source, storing, stored = FakeSource(prepared(1)), asyncio.Event(), asyncio.Event()

    class SlowRecorder:
        async def store(self, settlements):
            storing.set()
            await stored.wait()

    async with pumping(recorder([], None), source, start=False) as rig:
        rig.pump.plan.recorder = SlowRecorder()
        rig.pump.start()
        await storing.wait()
        positions = [one.position for one in rig.pump.control.at_work()]
        stored.set()
        await rig.all_ended(1)
        assert (positions, rig.pump.control.at_work()) == ([0], [])
