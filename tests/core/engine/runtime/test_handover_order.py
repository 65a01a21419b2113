"""Order by key while a source lets its pump finish some messages, or gives their keys away."""

import asyncio
from contextlib import suppress
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from streamfw import App, Batch, Retry, subscriber
from streamfw.engine.runtime.key_handover import BLOCK_THRESHOLD, Handover
from streamfw.unit_of_work import after_commit
from tests.helpers import eventually


async def test_a_retry_that_falls_due_in_a_handover_is_not_overtaken():
    seen = []

    @subscriber("jobs", ordered_by="key", prefetch=10)
    async def handle(job: str):
        seen.append(job)
        if seen == ["a1"]:
            raise Retry(after=3600)
        if job == "b":  # "a2" is ready behind this one
            ((_, waiting, _),) = pump.lanes._timers.values()
            pump.lanes.end_delay(waiting)
            await asyncio.sleep(0)

    async with App(handle, broker="memory://").running() as app:
        pump = app.build().subscribers[0].pump
        await app.publish("jobs", "a1", key="a")
        await eventually(lambda: pump.lanes.held)
        pump.control.hold()
        await app.publish_many("jobs", ["b", "a2"], key_of=lambda job: job[0])
        await eventually(lambda: pump.in_flight == 3)
        assert await pump.control.quiesce(60, lambda delivery: True)
        pump.control.release()
        await eventually(lambda: len(seen) == 4)
    assert seen == ["a1", "b", "a1", "a2"]


@pytest.mark.parametrize("batch", [None, Batch(5)])
async def test_a_cancelled_handler_that_keeps_its_key_runs_again_without_an_attempt(batch):
    seen = []

    async def work(job):
        seen.append(job)
        if len(seen) == 1:
            with suppress(asyncio.CancelledError):
                await asyncio.Event().wait()
            await asyncio.Event().wait()

    async def one(job: str):
        await work(job)

    async def many(jobs: list[str]):
        for job in jobs:
            await work(job)

    handle = subscriber("jobs", ordered_by="key", attempts=1, batch=batch)(many if batch else one)
    async with App(handle, broker="memory://").running() as app:
        pump = app.build().subscribers[0].pump
        await app.publish_many("jobs", ["a1", "a2"], key_of=lambda job: job[0])
        await eventually(lambda: seen)
        pump.control.hold()
        assert await pump.control.hand_over(60)
        assert seen == ["a1"]
        pump.control.release()
        await eventually(lambda: "a2" in seen)
    assert seen == ["a1", "a1", "a2"]


@pytest.mark.parametrize("why", ["no order", "blocked loop", "after commit"])
async def test_handlers_that_a_loss_does_not_cancel(why, tmp_path):
    steps, gate = [], asyncio.Event()

    async def wait():
        steps.append("waits")
        await gate.wait()
        steps.append("ends")

    @subscriber("jobs", ordered_by=None if why == "no order" else "key", transactional=why == "after commit")
    async def handle(job: str):
        await (after_commit(wait) if why == "after commit" else wait())

    async with App(handle, name="default", broker=f"sqlite:///{tmp_path}/queues.db", watchdog=None).running() as app:
        pump = app.build().subscribers[0].pump
        await app.publish("jobs", "a1", key="a")
        await eventually(lambda: steps)
        if why == "blocked loop":
            pump.handover.record_claims_valid(0)
            pump.handover.record_tick(next_in=-2 * BLOCK_THRESHOLD)  # so the next tick is late
        pump.control.cancel_ordered(lambda _: True)
        await asyncio.sleep(0)
        gate.set()
        await eventually(lambda: "ends" in steps)
    assert steps == ["waits", "ends"]


async def test_a_second_handover_lets_the_repeated_handler_end():
    steps, gate = [], asyncio.Event()

    @subscriber("jobs", ordered_by="key")
    async def handle(job: str):
        steps.append("begins")
        await gate.wait()
        steps.append("ends")

    async with App(handle, broker="memory://").running() as app:
        pump = app.build().subscribers[0].pump
        await app.publish("jobs", "a1", key="a")
        await eventually(lambda: steps)
        pump.control.hold()
        assert await pump.control.hand_over(600)
        pump.control.release()
        await eventually(lambda: len(steps) == 2)
        second = asyncio.create_task(pump.control.hand_over(600))
        await asyncio.sleep(0)
        gate.set()
        assert await second
    assert steps == ["begins", "begins", "ends"]


@pytest.mark.parametrize(
    ("lost_in_the_block", "vouched", "spared"), [(False, 0, False), (True, 0, True), (True, 3 * BLOCK_THRESHOLD, False)]
)
async def test_a_block_spares_only_the_handlers_that_it_may_have_lost(lost_in_the_block, vouched, spared):
    now, message = [0.0], SimpleNamespace(lane="a", message_id="1")
    task = asyncio.create_task(asyncio.Event().wait())
    slot = Mock(messages=[message], is_busy=False, is_drained=False, phase="handling", task=task)
    slot.cancel = lambda reason, why: task.cancel(why)
    handover = Handover({slot}, True, lambda: now[0])
    handover.record_tick(next_in=0)
    handover.record_claims_valid(vouched)
    now[0] += 2 * BLOCK_THRESHOLD
    handover.record_claims_valid(600)  # the source's timer may be the first after the block
    handover.record_tick(next_in=600)
    handover.cancel(lambda _: lost_in_the_block)
    now[0] += 2 * BLOCK_THRESHOLD
    handover.cancel(lambda _: True)
    assert bool(task.cancelling()) is not spared
    task.cancel()
