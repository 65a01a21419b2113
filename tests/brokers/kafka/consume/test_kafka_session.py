"""Handlers whose partitions leave their process. tests/generated/guarantees has the promises of all brokers."""

import asyncio

import pytest

from streamfw import App, subscriber
from streamfw_kafka import KafkaBroker
from streamfw_kafka.protocol.group_consumer import GroupConsumer
from tests.brokers.kafka.kafka_apps import QUICK, app_of, fill, filled, numbers, source_of, topic
from tests.helpers import eventually, pumps_of


@pytest.mark.long
@pytest.mark.repetition
@pytest.mark.parametrize("replaced", [True, False])
async def test_a_member_ends_its_handlers_before_its_session(own_kafka, replaced):
    kafka, steps = own_kafka.facts, []
    name = await topic(kafka, 1)
    await fill(kafka, name, numbers(range(3)), key=b"key")

    def app_at(url):
        @subscriber(name, ordered_by="key", attempts=1)
        async def handle(number: int) -> None:
            steps.append(("begin", number))
            try:
                if len(steps) == 1:
                    await asyncio.Event().wait()
            finally:
                steps.append(("end", number))

        return App(handle, name="shop", brokers={"default": KafkaBroker(url, **QUICK)}, drain_timeout=1)

    (proxy,) = own_kafka.proxies()
    async with proxy, app_at(kafka.proxied_url).running():
        await eventually(lambda: steps)
        proxy.black_hole()
        if replaced:
            async with app_at(kafka.url).running():
                await eventually(lambda: ("end", 2) in steps)
        else:
            await eventually(lambda: ("end", 0) in steps)
        proxy.resume()
        await eventually(lambda: ("end", 2) in steps)
    assert steps[:8] == [(step, number) for number in (0, 0, 1, 2) for step in ("begin", "end")]


async def test_a_member_whose_session_ends_while_it_takes_over_begins_nothing(kafka, monkeypatch):
    name, handled, slow = await topic(kafka, 1), [], []
    await fill(kafka, name, numbers(range(3)))
    read = GroupConsumer.committed_offsets

    async def read_slowly(consumer, *arguments, **options):
        offsets = await read(consumer, *arguments, **options)
        if not slow:
            slow.append(consumer)
            await eventually(lambda: len(handled) == 3 and source_of(second).membership.committer.accepted_count)
        return offsets

    def new_app(**options):
        @subscriber(name)
        async def handle(number: int) -> None:
            handled.append(number)

        return app_of(kafka, handle, **options)

    async def replace_the_slow_member():
        await eventually(lambda: slow)
        async with second.running():
            await eventually(lambda: source_of(first).membership.counts.fenced)

    monkeypatch.setattr(GroupConsumer, "committed_offsets", read_slowly)
    monkeypatch.setattr("streamfw_kafka.consume.membership.TAKE_OVER_TIMEOUT_SECONDS", 600)
    first, second = new_app(), new_app(session_timeout=60.0)
    async with first.running():
        await replace_the_slow_member()
    assert handled == [0, 1, 2]


async def test_a_member_without_room_joins_again_after_a_failed_take_over(kafka, monkeypatch):
    name = await filled(kafka, 9, partitions=1)
    read = GroupConsumer.committed_offsets
    joined = asyncio.Event()
    handled = set()

    async def fail_once(*arguments, **options):
        monkeypatch.setattr(GroupConsumer, "committed_offsets", read)
        raise TimeoutError

    @subscriber(name, prefetch=4)
    async def handle(number: int) -> None:
        await joined.wait()
        handled.add(number)

    async with app_of(kafka, handle, rebalance_drain=0.1).running() as app:
        await eventually(lambda: pumps_of(app)[0].in_flight == 4)
        monkeypatch.setattr(GroupConsumer, "committed_offsets", fail_once)
        first = source_of(app).membership
        first.consumer._coordinator.request_rejoin()
        await eventually(lambda: source_of(app).membership is not first)
        joined.set()
        await eventually(lambda: len(handled) == 9)


async def test_a_transaction_whose_partition_has_moved_frees_its_worker(kafka):
    name, gate, begun = await filled(kafka, 2), asyncio.Event(), []

    def new_app():
        @subscriber(name, transactional=True, workers=2)
        async def handle(number: int) -> None:
            begun.append(number)
            await gate.wait()

        return app_of(kafka, handle, rebalance_drain=0.0, session_timeout=60.0)

    async with new_app().running() as first:
        await eventually(lambda: len(begun) == 2)
        async with new_app().running():
            await eventually(
                lambda: len(begun) >= 3 and not source_of(first)._joiner.transactions._stopping_tasks.tasks
            )
            gate.set()
            await eventually(lambda: not first.build().subscribers[0].pump.worker_pool.busy_workers)
