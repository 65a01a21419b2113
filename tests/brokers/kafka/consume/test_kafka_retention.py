"""The server deletes records: no dead letter or waiting retry vanishes with them."""

import asyncio
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from aiokafka import TopicPartition

from streamfw import App, Retry, Shared, subscriber
from streamfw.broker import Subscription
from streamfw.errors import BrokerRefused
from streamfw_kafka import Topic
from streamfw_kafka.consume.partition import OwnedPartition
from streamfw_kafka.consume.retry_topic import ATTEMPT
from streamfw_kafka.protocol.records import NOT_BEFORE
from streamfw_postgres import PostgresBroker
from tests.brokers.kafka.consume.test_kafka_retry import configure
from tests.brokers.kafka.kafka_apps import app_of, broker_of, committed, fill, filled, member, numbers, source_of, topic
from tests.brokers.kafka.kafka_kit import desk, new_name, read
from tests.helpers import eventually, pumps_of
from tests.services.kafka import ONE, Kafka, java_tool, own


async def test_a_retry_is_written_again_before_the_retention_ends(
    kafka: Kafka, caplog: pytest.LogCaptureFixture
) -> None:
    name, group = await topic(kafka, 1), new_name("group")
    retry = await kafka.create_topic(f"{name}.{group}.retry", 1, retention_ms=1000)
    calls = []

    @subscriber(Topic(name, retry_topic=True))
    async def handle(number: int) -> None:
        calls.append(number)
        raise Retry(after=3600)

    async def has_moved_twice() -> bool:
        return (await committed(kafka, retry, group)).get(0, 0) >= 2

    async with app_of(kafka, handle, name=group).running():
        # The app has read the retention. The server must not apply it, because a busy machine can be a second late.
        await configure(kafka, retry, "retention.ms", "-1")
        await fill(kafka, name, numbers([0]))
        await eventually(has_moved_twice)
    copies = [dict(record.headers) for record in await read(kafka, retry)]
    async with desk(kafka.url) as asked:
        end = (await asked.cluster.topic_ends(retry))[TopicPartition(retry, 0)]
    assert (await committed(kafka, retry, group))[0] < end
    assert calls == [0]
    assert len({(copy[ATTEMPT], copy[NOT_BEFORE]) for copy in copies}) == 1
    assert f"a delay of 3600 s needs a longer retention of '{retry}', which is 1 s" in caplog.text


async def start_refusal(kafka: Kafka, source: Any, **options: Any) -> str:
    """Return why both the start and ``check --connect`` refuse a subscription."""
    refused = Subscription(source.name, new_name("group"), source=source, **options)
    async with broker_of(kafka).connect() as connection:
        with pytest.raises(BrokerRefused, match="would lose") as checked:
            await connection.check_subscription(refused)
        with pytest.raises(BrokerRefused) as started:
            await connection.open(refused)
    assert str(checked.value) == str(started.value)
    return str(started.value)


async def test_compacted_topics_are_refused_and_a_topics_own_limits_are_a_choice(kafka: Kafka) -> None:
    name, compacted = await topic(kafka, 1), await topic(kafka, 1, cleanup_policy="compact,delete")
    advice = f"--entity-name {compacted} --add-config cleanup.policy=delete`"
    assert advice in await start_refusal(kafka, Topic(name, retry_topic=compacted))
    assert advice in await start_refusal(kafka, Topic(name), dead_letter=compacted)
    shared = Shared(Topic(name), store="db")
    shared._brokers = {"db": PostgresBroker("postgres://127.0.0.1:1/unused")}  # the refusal comes before its use
    assert advice in await start_refusal(kafka, shared, dead_letter=compacted)
    retry, dead = [await topic(kafka, 1, retention_bytes=10**6, retention_ms=10**6) for _ in range(2)]
    async with member(kafka, Topic(name, retry_topic=retry), new_name("group"), dead_letter=dead):
        pass


@pytest.fixture
def expiring_kafka(services_directory: Path) -> Iterator[Kafka]:
    """A server whose topics inherit a week and a size limit."""
    settings = {"log.retention.ms": "604800000", "log.retention.bytes": "1000000000"}
    with own(ONE, services_directory, settings=settings) as server:
        yield server.facts


@pytest.mark.long
async def test_dead_letters_inherit_no_limit_of_the_server(expiring_kafka: Kafka) -> None:
    kafka = expiring_kafka

    @subscriber(Topic("orders", retry_topic="later"), dead_letter="failed")
    async def ship(number: int) -> None: ...

    @subscriber("refunds.dead", group="audit", dead_letter=None)
    async def audit(number: int) -> None: ...

    async with app_of(kafka, ship, audit).running() as app:
        await app.publish("payments.dead", 1)
    async with desk(kafka.url) as asked:
        limits = {
            name: [await asked.cluster.topic_config(name, key) for key in ("retention.ms", "retention.bytes")]
            for name in ("orders", "later", "failed", "refunds.dead", "payments.dead")
        }
    assert limits.pop("orders") == ["604800000", "1000000000"]
    assert limits.pop("later") == ["604800000", "-1"]
    assert [*limits.values()] == [["-1", "-1"]] * 3

    # A topic as 0.10.0 or an operator has created it.
    dead = await filled(kafka, 1, 1)
    assert "--add-config retention.bytes=-1`" in await start_refusal(kafka, Topic("orders", retry_topic=dead))
    refusal = await start_refusal(kafka, Topic("orders"), dead_letter=dead)
    assert "deletes records after 168 hours" in refusal
    async with broker_of(kafka).connect() as connection:
        assert len(await (await connection.dead_letters(dead)).list()) == 1
    _, *arguments = shlex.split(refusal.split("`")[1])
    altered = await asyncio.to_thread(java_tool, "org.apache.kafka.tools.ConfigCommand", *arguments)
    assert altered.returncode == 0, altered.stderr
    async with member(kafka, "orders", new_name("group"), dead_letter=dead):
        assert len(await read(kafka, dead)) == 1


async def delete_before(kafka: Kafka, name: str, offset: int) -> None:
    """Move the start of partition 0, as the retention does."""
    async with desk(kafka.url) as asked:
        await asked.cluster.delete_records({TopicPartition(name, 0): offset})


async def dead_bodies(kafka: Kafka, name: str) -> list[bytes]:
    return sorted(record.value for record in await read(kafka, f"{name}.dead"))


@pytest.mark.parametrize("retry_topic", [False, True])
async def test_a_retry_whose_record_is_deleted_becomes_a_dead_letter(kafka: Kafka, retry_topic: bool) -> None:
    name, group = await filled(kafka, 2, 1), new_name("group")
    waits_in = f"{name}.{group}.retry" if retry_topic else name
    calls = []

    @subscriber(Topic(name, retry_topic=retry_topic), workers=1)
    async def handle(number: int) -> None:
        calls.append(number)
        raise Retry(after=3600)

    app = app_of(kafka, handle, name=group, partitions=1, metadata_age=0.2)
    async with app.running():
        await eventually(lambda: len(calls) == 2)
        await eventually(lambda: source_of(app).membership.partitions[TopicPartition(waits_in, 0)].watermark.open == 2)
        await delete_before(kafka, waits_in, 1)
        await eventually(lambda: dead_bodies(kafka, name))
    (letter,) = await read(kafka, f"{name}.dead")
    assert (letter.value, calls) == (b"0", [0, 1])
    assert b"RecordDeleted" in dict(letter.headers).values()
    assert await committed(kafka, waits_in, group) == {0: 1}


@pytest.mark.sampled
@pytest.mark.postgres
@pytest.mark.parametrize("ordered_by", [None, "key"])
async def test_one_process_of_a_shared_group_saves_a_deleted_retry(kafka: Kafka, database, ordered_by) -> None:
    name, group, calls = await topic(kafka, 1), new_name("group"), []

    def new_app() -> App:
        @subscriber(Shared(Topic(name), store="db"), ordered_by=ordered_by)
        async def handle(number: int) -> None:
            calls.append(number)
            if number < 2:
                raise Retry(after=3600)

        brokers: Any = {
            "default": broker_of(kafka, partitions=1),
            "db": PostgresBroker(database.dsn, auto_migrate=True),
        }
        return App(handle, name=group, brokers=brokers)

    async with new_app().running() as first, new_app().running() as second:
        await fill(kafka, name, numbers([0]), key=b"deleted")
        await fill(kafka, name, numbers([1]), key=b"stays")
        readers = [pumps_of(app)[0].source.reader for app in (first, second)]
        await eventually(lambda: [tried.claim for tried in readers[0].replica.machine.tried.values()] == [0, 0])
        for reader in readers:  # both have a copy
            await reader.log.rescan(0, 2)
        await delete_before(kafka, name, 1)
        await fill(kafka, name, numbers([2]), key=b"deleted")
        await eventually(lambda: 2 in calls and all([*reader.replica.machine.tried] == [1] for reader in readers))
    (letter,) = await read(kafka, f"{name}.dead")
    assert (letter.key, letter.value, sorted(calls)) == (b"deleted", b"0", [0, 1, 2])
    assert b"RecordDeleted" in dict(letter.headers).values()


@pytest.mark.parametrize("event", ["stop", "handover"])
async def test_deleted_records_are_saved_before_their_partition_moves(kafka: Kafka, event: str) -> None:
    name, group = await topic(kafka, 1), new_name("group")
    await fill(kafka, name, numbers([0, 1]), key=b"waits")
    await fill(kafka, name, numbers([2]), key=b"runs")
    await fill(kafka, name, numbers([3]), key=b"waits")
    calls = []

    @subscriber(name, ordered_by="key", workers=2)
    async def handle(number: int) -> None:
        calls.append(number)
        if number == 2:  # fails only after the check
            await eventually(lambda: partition().log_start)
        raise Retry(after=3600)

    def partition() -> OwnedPartition:
        return source_of(app).membership.partitions[TopicPartition(name, 0)]

    app = app_of(kafka, handle, name=group, metadata_age=3600)
    async with app.running():
        await eventually(lambda: len(calls) == 2 and partition().attempts.by_offset)
        await delete_before(kafka, name, 3)
        if event == "handover":
            async with member(kafka, name, group):
                await eventually(
                    lambda: 3 in calls or TopicPartition(name, 0) not in source_of(app).membership.partitions
                )
                assert await dead_bodies(kafka, name) == numbers([0, 1, 2])
    assert await dead_bodies(kafka, name) == numbers([0, 1, 2])
    assert await committed(kafka, name, group) == {0: 3}
