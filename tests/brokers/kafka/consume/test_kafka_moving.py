"""A group moves to streamfw member by member, from other clients with their default assignors."""

import asyncio

import confluent_kafka
import pytest
from aiokafka import AIOKafkaConsumer

from streamfw import subscriber
from tests.brokers.kafka.kafka_apps import all_committed, app_of, fill, filled, numbers, source_of, topic
from tests.brokers.kafka.kafka_kit import desk, new_name
from tests.helpers import eventually


async def with_aiokafka(kafka, name, group, seen, stop):
    options = {"auto_offset_reset": "earliest", "heartbeat_interval_ms": 100, "auto_commit_interval_ms": 100}
    async with AIOKafkaConsumer(name, bootstrap_servers=kafka.bootstrap, group_id=group, **options) as consumer:
        while not stop.is_set():
            seen += [int(one.value) for some in (await consumer.getmany(timeout_ms=100)).values() for one in some]


async def with_librdkafka(kafka, name, group, seen, stop):
    options = {"auto.offset.reset": "earliest", "heartbeat.interval.ms": 100, "auto.commit.interval.ms": 100}
    options["partition.assignment.strategy"] = "range"  # the one that we share with the Java client's default
    consumer = confluent_kafka.Consumer({"bootstrap.servers": kafka.bootstrap, "group.id": group, **options})
    consumer.subscribe([name])
    while not stop.is_set():
        seen += [int(one.value()) for one in await asyncio.to_thread(consumer.consume, 100, 0.1)]
    await asyncio.to_thread(consumer.close)


@pytest.mark.sampled
@pytest.mark.parametrize(("other", "assignor"), [(with_aiokafka, "roundrobin"), (with_librdkafka, "range")])
async def test_a_rolling_move_and_back(kafka, other, assignor):
    name, group, ours, theirs, stop = await filled(kafka, 20, 4), new_name(), [], [], asyncio.Event()
    count = 20

    @subscriber(name)
    async def handle(number: int) -> None:
        ours.append(number)

    async def more(partitions, chosen):
        nonlocal count
        await eventually(lambda: len(source_of(app).membership.partitions) == partitions)
        for partition in range(4):
            await fill(kafka, name, numbers(range(count, count := count + 5)), partition=partition)
        await all_committed(kafka, name, group)
        async with desk(kafka.url) as it:
            assert (await it.cluster.describe_group(group)).assignor == chosen

    app = app_of(kafka, handle, name=group)
    async with asyncio.TaskGroup() as tasks:
        first = tasks.create_task(other(kafka, name, group, theirs, stop))
        await all_committed(kafka, name, group)
        async with app.running():
            await more(2, assignor)
            stop.set()
            await first
            await more(4, "sticky")
            stop.clear()
            tasks.create_task(other(kafka, name, group, theirs, stop))
            await more(2, assignor)  # now we lead the group
            stop.set()
    assert sorted(ours + theirs) == list(range(80)) and len(ours) == 40


async def test_three_assignors_cost_one_rebalance(kafka):
    @subscriber(await topic(kafka))
    async def handle(number: int) -> None: ...

    app = app_of(kafka, handle, name=new_name())
    async with app.running():
        assert source_of(app).membership.generation == 1
