"""Retry topics and dead letter topics that keep their records for too short a time."""

from __future__ import annotations

import pytest
from aiokafka import TopicPartition

from streamfw import Retry, subscriber
from streamfw_kafka import Topic
from streamfw_kafka.consume.retry_topic import ATTEMPT, NOT_BEFORE
from tests.helpers import eventually
from tests.kafka.consume.test_kafka_retry import configure
from tests.kafka.kafka_apps import app_of, committed, fill, member, numbers, topic
from tests.kafka.kafka_kit import desk, new_name, read
from tests.services.kafka import Kafka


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


async def test_the_start_warns_of_topics_that_drop_records(kafka: Kafka, caplog: pytest.LogCaptureFixture) -> None:
    name = await topic(kafka, 1)
    retry, dead = await topic(kafka, 1, cleanup_policy="compact"), await topic(kafka, 1, retention_bytes=10**6)
    async with member(kafka, Topic(name, retry_topic=retry), new_name("group"), dead_letter=dead):
        pass
    assert f"'{retry}' is compacted, so it keeps only the last of the retries of each key" in caplog.text
    assert f"'{dead}' drops its oldest dead letters above retention.bytes=1000000" in caplog.text
