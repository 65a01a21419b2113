"""A static member restarts without a rebalance, and every partition still gets an owner."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
from aiokafka import TopicPartition
from aiokafka.admin import AIOKafkaAdminClient, NewPartitions

from streamfw_kafka import Topic
from streamfw_kafka.consume.membership import Membership
from streamfw_kafka.consume.source import KafkaSource
from streamfw_kafka.protocol.group_consumer import GroupConsumer
from tests.brokers.kafka.kafka_apps import broker_of, member, topic
from tests.brokers.kafka.kafka_kit import new_name
from tests.helpers import eventually
from tests.services.kafka import Kafka


@asynccontextmanager
async def running(kafka: Kafka, what: str | Topic, group: str, who: str | None) -> AsyncIterator[Membership]:
    """No session ends during a test, because that would start a rebalance too."""
    broker = broker_of(kafka, static_member=who, session_timeout=600.0, metadata_age=0.2, partitions=1)
    async with member(kafka, what, group, broker=broker) as one:
        assert isinstance(one.source, KafkaSource)
        yield one.source.membership


async def grow(kafka: Kafka, name: str, partitions: int) -> None:
    admin = AIOKafkaAdminClient(bootstrap_servers=kafka.bootstrap)
    try:
        await admin.start()
        await admin.create_partitions({name: NewPartitions(partitions)})
    finally:
        await admin.close()


def held(*members: Membership) -> list[TopicPartition]:
    return sorted(tp for one in members if one.is_assigned for tp in one.partitions)


def partitions(name: str, count: int) -> list[TopicPartition]:
    return [TopicPartition(name, number) for number in range(count)]


@pytest.mark.parametrize("when", ["while it is stopped", "after its restart"])
async def test_an_added_partition_gets_an_owner(kafka: Kafka, when: str) -> None:
    name, group = await topic(kafka, 1), new_name("group")
    async with running(kafka, name, group, "one") as one:
        await eventually(lambda: held(one) == partitions(name, 1))
    if when == "while it is stopped":
        await grow(kafka, name, 2)
    async with running(kafka, name, group, "one") as one:
        if when == "after its restart":
            await grow(kafka, name, 2)
        await eventually(lambda: held(one) == partitions(name, 2))


async def test_a_retry_topic_comes_and_goes_with_restarts(kafka: Kafka) -> None:
    name, group = await topic(kafka, 1), new_name("group")
    plain = partitions(name, 1)
    both = [*plain, *partitions(f"{name}.{group}.retry", 1)]
    for what, expected in ((name, plain), (Topic(name, retry_topic=True), both), (name, plain)):
        async with running(kafka, what, group, "one") as one:
            await eventually(lambda one=one, expected=expected: held(one) == expected)


async def test_a_pattern_finds_the_topic_that_came_during_a_restart(kafka: Kafka) -> None:
    name, group = await topic(kafka, 1), new_name("group")
    pattern = Topic(name, pattern=f"{name}(-new)?")
    async with running(kafka, pattern, group, "one") as one:
        await eventually(lambda: held(one) == partitions(name, 1))
    await kafka.create_topic(f"{name}-new", 1)
    async with running(kafka, pattern, group, "one") as one:
        await eventually(lambda: held(one) == [*partitions(name, 1), *partitions(f"{name}-new", 1)])


@pytest.mark.sampled
@pytest.mark.parametrize("who", ["follower", None])
async def test_a_follower_acts_for_a_restarted_leader_of_another_topic(kafka: Kafka, who: str | None) -> None:
    theirs, ours, group = await topic(kafka, 1), await topic(kafka, 1), new_name("group")
    async with AsyncExitStack() as first:
        leader = await first.enter_async_context(running(kafka, theirs, group, "leader"))
        async with running(kafka, ours, group, who) as follower:
            await eventually(lambda: len(held(leader, follower)) == 2)
            await first.aclose()
            async with running(kafka, theirs, group, "leader"):
                for count in (2, 3):
                    await grow(kafka, ours, count)
                    await eventually(lambda count=count: held(follower) == partitions(ours, count))


async def test_health_names_a_partition_that_a_rebalance_leaves_without_an_owner(
    kafka: Kafka, monkeypatch: pytest.MonkeyPatch
) -> None:
    name, group = await topic(kafka, 1), new_name("group")
    async with running(kafka, name, group, "one") as first:
        await eventually(lambda: held(first))
    await grow(kafka, name, 2)
    monkeypatch.setattr(GroupConsumer, "rejoin", lambda consumer: None)
    broker = broker_of(kafka, static_member="one", session_timeout=600.0, metadata_age=0.2)
    async with member(kafka, name, group, broker=broker) as one:
        source = one.source
        assert isinstance(source, KafkaSource)
        await eventually(lambda: f"no member reads {name}-1" in source.health().detail and not source.health().ok)
        monkeypatch.undo()
        await eventually(lambda: held(source.membership) == partitions(name, 2) and source.health().ok)
