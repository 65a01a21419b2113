"""A rebalance under default options: what becomes of running handlers, and what an operator sees."""

import asyncio
from contextlib import AsyncExitStack

from streamfw import subscriber
from streamfw.observe.diagnosis import diagnose_queue
from tests.helpers import PATIENCE, eventually
from tests.kafka.kafka_apps import all_committed, app_of, broker_of, fill, filled, numbers, source_of, topic
from tests.kafka.kafka_kit import new_name

LONGER_THAN_A_SHORT_WAIT = 1.5


async def test_a_new_replica_waits_for_running_handlers_and_all_name_the_rebalance(kafka):
    """The join outlasts `request_timeout`, and the drain is longer than the usual `rebalance_timeout`."""
    name, group, gate = await filled(kafka, 4), new_name("group"), asyncio.Event()
    begun, ended = [], []

    def new_app():
        @subscriber(name, ordered_by="partition", workers=2)
        async def handle(number: int) -> None:
            begun.append(number)
            await gate.wait()
            ended.append(number)

        return app_of(kafka, handle, name=group, drain_timeout=120, connect_timeout=2.0, request_timeout=2.0)

    async with AsyncExitStack() as stack:
        first = await stack.enter_async_context(new_app().running())
        await eventually(lambda: len(begun) == 2)
        second = await stack.enter_async_context(new_app().running())
        stack.callback(gate.set)
        await eventually(lambda: source_of(first).membership.is_rebalancing or len(begun) > 2)
        await asyncio.sleep(LONGER_THAN_A_SHORT_WAIT)
        assert sorted(begun) == [0, 1]
        assert source_of(first).membership.consumer._rebalance_timeout_ms == 240_000

        connection = await stack.enter_async_context(broker_of(kafka).connect())
        (queue,) = [queue for queue in await connection.queues() if queue.name == name]
        for state in (*first.health().states.values(), *second.health().states.values(), diagnose_queue(queue)):
            assert (state.state, state.ok, "rebalance" in state.reason) == ("blocked", True, True)
        assert first.health().ok and second.health().ok
        gate.set()
        await all_committed(kafka, name, group)
    assert sorted(begun) == sorted(ended) == [0, 1, 2, 3]


async def test_the_backlog_of_a_slow_key_does_not_use_up_the_drain(kafka):
    """Its messages lie before a finished one, so they hold the position back."""
    name, ended, is_slow = await topic(kafka, 1), [], True
    await fill(kafka, name, numbers(range(1000)), key=b"slow")
    await fill(kafka, name, numbers([-1]), key=b"quick")

    @subscriber(name, ordered_by="key", workers=2, prefetch=2000)
    async def handle(number: int) -> None:
        if is_slow and number >= 0:
            await asyncio.sleep(0.3)
        ended.append(number)

    async with app_of(kafka, handle, name=new_name("group"), drain_timeout=10 * PATIENCE).running() as app:
        await eventually(lambda: -1 in ended)
        membership = source_of(app).membership
        try:
            membership.consumer.rejoin()
            await eventually(lambda: membership.rebalance_count > 1)
        finally:
            is_slow = False
        await eventually(lambda: len(ended) == 1001)
    assert [number for number in ended if number >= 0] == list(range(1000))


async def test_a_handler_that_seeks_does_not_wait_for_itself(kafka):
    name, moved = await filled(kafka, 1, 1), asyncio.Event()

    @subscriber(name)
    async def handle(number: int) -> None:
        await app.seek(handle, "latest")
        moved.set()

    app = app_of(kafka, handle, name=new_name("group"), rebalance_drain=10 * PATIENCE)
    async with app.running():
        await eventually(moved.is_set)
