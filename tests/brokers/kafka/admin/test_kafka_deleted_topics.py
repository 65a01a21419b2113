"""A topic that is deleted while the status is read."""

from typing import Any

import pytest
from aiokafka import TopicPartition
from aiokafka.protocol.offset import OffsetRequest

from streamfw_kafka.admin import queues
from streamfw_kafka.admin.cluster import Cluster, MissingTopic
from streamfw_kafka.admin.group_status import read_status
from tests.brokers.kafka.kafka_apps import filled
from tests.brokers.kafka.kafka_kit import desk, new_name
from tests.services.kafka import Kafka


def delete_before(
    monkeypatch: pytest.MonkeyPatch, kafka: Kafka, name: str, cluster: Cluster, step: str, recreate: bool = False
) -> list[str]:
    """Delete a topic just before the first call of a step. The returned list has its name from then on."""
    deleted: list[str] = []
    owners = {"earliest_offsets": cluster, "latest_offsets": cluster, "send_request": cluster.nodes}
    owner = owners.get(step, queues)
    original = getattr(owner, step)

    async def call(*arguments: Any, **options: Any) -> Any:
        if not deleted and (step != "send_request" or isinstance(arguments[0], OffsetRequest)):
            deleted.append(name)
            await kafka.delete_topic(name)
            if recreate:
                await kafka.create_topic(name, 1)
        return await original(*arguments, **options)

    monkeypatch.setattr(owner, step, call)
    return deleted


def see_only(monkeypatch: pytest.MonkeyPatch, cluster: Cluster, topics: list[str], groups: list[str]) -> None:
    """Hide the topics and groups of other tests."""

    async def topic_names() -> list[str]:
        return topics

    async def group_names() -> list[str]:
        return groups

    monkeypatch.setattr(cluster, "topic_names", topic_names)
    monkeypatch.setattr(cluster, "group_names", group_names)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("step", "has_group"),
    [
        ("earliest_offsets", False),
        ("latest_offsets", False),
        ("send_request", False),
        ("_read_spans", False),
        ("latest_offsets", True),
        ("_read_spans", True),
    ],
)
async def test_a_deleted_topic_is_left_out(
    kafka: Kafka, monkeypatch: pytest.MonkeyPatch, step: str, has_group: bool
) -> None:
    kept, doomed = await filled(kafka, 3, 1), await filled(kafka, 3, 1)
    groups = []
    async with desk(kafka.url) as asked:
        if has_group:
            groups.append(new_name("group"))
            await asked.cluster.commit(groups[0], {TopicPartition(name, 0): (0, "") for name in (kept, doomed)})
        see_only(monkeypatch, asked.cluster, [kept, doomed], groups)
        deleted = delete_before(monkeypatch, kafka, doomed, asked.cluster, step)
        (found,) = await queues.read_queues(asked.cluster)
    assert deleted
    assert (found.name, found.waiting) == (kept, 3)
    assert found.oldest


async def test_a_topic_that_is_created_again_is_not_waited_for(kafka: Kafka, monkeypatch: pytest.MonkeyPatch) -> None:
    kept, doomed = await filled(kafka, 3, 1), await filled(kafka, 3, 1)
    async with desk(kafka.url) as asked:
        see_only(monkeypatch, asked.cluster, [kept, doomed], [])
        deleted = delete_before(monkeypatch, kafka, doomed, asked.cluster, "_read_spans", recreate=True)
        ages = {one.name: one.oldest for one in await queues.read_queues(asked.cluster)}
    assert deleted
    assert ages[kept]
    assert not ages.get(doomed)


async def test_a_group_keeps_the_ends_of_its_other_topics(kafka: Kafka, monkeypatch: pytest.MonkeyPatch) -> None:
    kept, doomed, group = await filled(kafka, 3, 1), await filled(kafka, 3, 1), new_name("group")
    async with desk(kafka.url) as asked:
        await asked.cluster.commit(group, {TopicPartition(name, 0): (1, "") for name in (kept, doomed)})
        delete_before(monkeypatch, kafka, doomed, asked.cluster, "latest_offsets")
        (status,) = await read_status(asked.cluster, [group])
        assert {one.topic: one.lag for one in status.partitions} == {kept: 2, doomed: None}
        with pytest.raises(MissingTopic, match="there is no partition"):
            await asked.cluster.earliest_offsets([TopicPartition(doomed, 0)])
