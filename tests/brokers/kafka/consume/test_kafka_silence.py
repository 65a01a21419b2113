"""A subscriber replaces connections that have gone silent, within `request_timeout`."""

import pytest
from aiokafka.protocol.fetch import FetchRequest
from aiokafka.protocol.group import HeartbeatRequest_v1, JoinGroupRequest_v5, SyncGroupRequest_v3

from streamfw import subscriber
from streamfw_kafka import Topic
from tests.brokers.kafka.kafka_apps import all_committed, app_of, fill, filled, numbers, source_of
from tests.brokers.kafka.kafka_kit import desk
from tests.helpers import eventually


@pytest.mark.sampled
@pytest.mark.parametrize("partitions", [None, [0]], ids=["group", "without heartbeats"])
async def test_silent_connections_are_replaced(kafka, partitions):
    name, seen = await filled(kafka, 1, 1), []

    @subscriber(Topic(name, partitions=partitions))
    async def handle(number: int) -> None:
        seen.append(number)

    limits = {"request_timeout": 1.5, "commit_timeout": 1.0, "rebalance_timeout": 600}
    async with app_of(kafka, handle, name=name, **limits).running() as app:
        await all_committed(kafka, name, name)
        links = list(source_of(app).membership.consumer._client._conns.values())
        for link in links:
            link._writer.transport.pause_reading()
        await fill(kafka, name, numbers([1]))
        await eventually(lambda: 1 in seen and not any(link.connected() for link in links))
        await all_committed(kafka, name, name)
    assert len(links) == 2


async def test_the_server_may_wait_with_a_join_and_a_fetch(kafka):
    async with desk(kafka.url, request_timeout=10) as it:
        await it.cluster.topic_names()
        link = await it.cluster.nodes._any_connection("asking")
        requests = [
            HeartbeatRequest_v1("g", 1, "m"),
            FetchRequest(30_000, 1, 1000, 0, []).prepare(link._versions),
            JoinGroupRequest_v5("g", 1, 600_000, "m", None, "consumer", []),
            SyncGroupRequest_v3("g", 1, "m", None, []),
        ]
        assert [link._allowed_server_wait(one) for one in requests] == [0, 30, 605, 65]
