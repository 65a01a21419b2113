"""A rebalance under default options: what becomes of running handlers, and what an operator sees."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from streamfw import subscriber
from streamfw.observe.diagnosis import diagnose_queue
from tests.brokers.kafka.kafka_apps import all_committed, app_of, broker_of, fill, filled, numbers, source_of, topic
from tests.brokers.kafka.kafka_kit import new_name
from tests.helpers import PATIENCE, eventually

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


@pytest.mark.sampled
@pytest.mark.parametrize("ordered_by", ["partition", None])
async def test_a_rebalance_does_not_wait_for_a_reply_from_its_own_group(kafka, caplog, ordered_by):
    """Twice, because a handler that was cancelled once usually gets more time."""
    orders, prices, gate = await filled(kafka, 1, 1), await topic(kafka, 1), asyncio.Semaphore(0)
    begun, replies = [], []

    @subscriber(orders, ordered_by=ordered_by)
    async def order(number: int) -> None:
        begun.append(number)
        await gate.acquire()
        replies.append(await app.request(prices, number, int, timeout=10 * PATIENCE))

    @subscriber(prices)
    async def price(number: int) -> int:
        return number + 1

    app = app_of(kafka, order, price, name=new_name("group"), drain_timeout=10 * PATIENCE)
    async with app.running():
        ordering, pricing = source_of(app, 0).membership, source_of(app, 1).membership
        for run in (1, 2) if ordered_by else (1,):
            await eventually(lambda run=run: len(begun) == run and ordering.is_assigned and pricing.is_assigned)
            pricing.consumer.rejoin()
            await eventually(lambda: ordering.is_rebalancing and pricing.is_rebalancing)
            gate.release()
            await eventually(lambda: ordering.is_assigned)
        gate.release()
        await eventually(lambda: replies)
    assert (len(begun), replies) == (3 if ordered_by else 1, [1])
    assert (f"wait for replies from {prices!r}" in caplog.text) == bool(ordered_by)
    assert "raise it" not in caplog.text


@pytest.mark.sampled
@pytest.mark.parametrize(
    "responder",
    [{}, {"dead_letter": None}, {"group": new_name("other")}],
    ids=["usual", "no dead letters", "own group"],
)
async def test_a_rebalance_waits_for_a_reply_that_is_being_worked_on(kafka, responder):
    orders, prices, gate = await filled(kafka, 1, 1), await topic(kafka, 1), asyncio.Event()
    begun, replies = [], []

    @subscriber(orders, ordered_by="partition")
    async def order(number: int) -> None:
        begun.append("order")
        replies.append(await app.request(prices, number, int, timeout=10 * PATIENCE))

    @subscriber(prices, **responder)
    async def price(number: int) -> int:
        begun.append("price")
        await gate.wait()
        return number + 1

    app = app_of(kafka, order, price, name=new_name("group"), drain_timeout=10 * PATIENCE)
    async with app.running():
        try:
            membership = source_of(app).membership
            await eventually(lambda: "price" in begun and membership.is_assigned)
            membership.consumer.rejoin()
            await eventually(lambda: membership.is_rebalancing)
            await asyncio.sleep(2 * LONGER_THAN_A_SHORT_WAIT)
        finally:
            gate.set()
        await eventually(lambda: replies and membership.is_assigned)
    assert (begun, replies) == (["order", "price"], [1])
