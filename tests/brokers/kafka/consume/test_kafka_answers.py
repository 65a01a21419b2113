"""An error in an answer never decides a position. The server's answers are changed as they arrive."""

from contextlib import asynccontextmanager

import pytest
from aiokafka import TopicPartition
from aiokafka.errors import GroupAuthorizationFailedError, KafkaError
from aiokafka.protocol.struct import Struct

from streamfw import subscriber
from streamfw_kafka import Topic
from streamfw_kafka.protocol.client_patches import use_links
from streamfw_kafka.protocol.committed_offsets import StableOffsetFetchRequest
from streamfw_kafka.protocol.group_consumer import GroupConsumer, fresh_assignor
from streamfw_kafka.protocol.leader_epochs import first_lost_offsets
from streamfw_kafka.protocol.link import Link
from tests.brokers.kafka.kafka_apps import all_committed, app_of, filled
from tests.brokers.kafka.kafka_kit import desk
from tests.helpers import eventually

LIST_OFFSETS, OFFSET_FETCH, OFFSET_FOR_LEADER_EPOCH = 2, 9, 23
UNKNOWN_TOPIC, LOADING, NOT_AVAILABLE, NOT_COORDINATOR, NO_RIGHT = 3, 14, 15, 16, 30
NEW_LEADER = [6, 9, 74, 75, 78]


@pytest.fixture
def spoil(monkeypatch):
    """Return a function that changes the first answers of one kind on each link, and returns the changed ones."""
    send = Link.send

    def spoil(api_key, change, times=3):
        spoiled = []

        async def changing(link, request, expect_response=True):
            response = await send(link, request)
            if api_key == response.API_KEY and spoiled.count(link) < times:
                spoiled.append(link)
                change(response)
            return response

        monkeypatch.setattr(Link, "send", changing)
        return spoiled

    return spoil


@pytest.fixture(params=["2.5", "2.4"])
def server_version(request, monkeypatch):
    def unknown(self, versions):
        raise NotImplementedError

    if request.param == "2.4":
        monkeypatch.setattr(StableOffsetFetchRequest, "prepare", unknown)


def of_group(code):
    def change(response):
        response.error_code = code
        response.topics = []

    return change


def of_partitions(code, place):
    def change(response):
        for _, rows, *_ in response.topics:
            at = place(response)
            rows[:] = [(*row[:at], code, *row[at + 1 :]) for row in rows]

    return change


@asynccontextmanager
async def consumer_of(kafka, group):
    async with desk(kafka.url) as opened:
        consumer = GroupConsumer(fresh_assignor(), bootstrap_servers=kafka.bootstrap, group_id=group)
        use_links(consumer._client, opened.cluster.nodes)
        async with consumer:
            yield consumer


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("code", "options"),
    [(LOADING, {"partitions": [0]}), (NOT_COORDINATOR, {}), (NOT_AVAILABLE, {"start": "latest"})],
    ids=["fixed partitions", "member", "latest"],
)
async def test_a_group_keeps_its_position_while_its_coordinator_changes(kafka, spoil, server_version, code, options):
    name = await filled(kafka, 5, 1)
    seen = []

    @subscriber(Topic(name, **options))
    async def handle(number: int) -> None:
        seen.append(number)

    async with desk(kafka.url) as opened:
        await opened.cluster.commit(name, {TopicPartition(name, 0): (3, "")})
    spoiled = spoil(OFFSET_FETCH, of_group(code))
    async with app_of(kafka, handle, name=name).running():
        await all_committed(kafka, name, name)
    assert spoiled
    assert seen == [3, 4]


async def test_an_unknown_topic_has_no_offset_and_a_refusal_is_raised(kafka, spoil, server_version):
    name = await filled(kafka, 1, 1)
    async with consumer_of(kafka, name) as consumer:
        unknown = of_partitions(UNKNOWN_TOPIC, lambda response: 4 if response.API_VERSION >= 5 else 3)
        assert await consumer.committed_offsets([TopicPartition(f"{name}-missing", 0)]) == {}
        spoiled = spoil(OFFSET_FETCH, unknown)
        assert await consumer.committed_offsets([TopicPartition(name, 0)]) == {}
        assert len(spoiled) == 1

        spoil(OFFSET_FETCH, of_group(NO_RIGHT))
        with pytest.raises(GroupAuthorizationFailedError):
            await consumer.committed_offsets([TopicPartition(name, 0)])


@pytest.mark.parametrize("code", NEW_LEADER)
async def test_the_error_of_a_new_leader_is_neither_an_offset_nor_a_whole_log(kafka, spoil, code):
    tp = TopicPartition(await filled(kafka, 5, 1), 0)
    async with desk(kafka.url) as opened:
        spoil(OFFSET_FOR_LEADER_EPOCH, of_partitions(code, lambda _: 0))
        with pytest.raises(KafkaError):
            await first_lost_offsets(lambda request: opened.cluster.nodes.send_request(request, "asking"), {tp: (0, 5)})

        spoil(LIST_OFFSETS, of_partitions(code, lambda _: 1))
        assert await opened.cluster.latest_offsets([tp]) == {tp: 5}


async def test_idle_transactions_do_not_list_all_topics(kafka, monkeypatch):
    name = await filled(kafka, 2)
    asked = []
    encode = Struct.encode

    def noted(struct):
        if type(struct).__name__.startswith("MetadataRequest"):
            asked.append(struct.topics)
        return encode(struct)

    @subscriber(name, transactional=True)
    async def handle(number: int) -> None: ...

    async with app_of(kafka, handle, name=name).running():
        await all_committed(kafka, name, name)
        monkeypatch.setattr(Struct, "encode", noted)
        await eventually(lambda: len(asked) >= 12)
    assert None not in asked
