"""A mirror's topic has another id, and the group's copied position stays valid there. No server is needed."""

from types import SimpleNamespace

import pytest

from streamfw_kafka.admin.topic_id import fetch_full_id, is_recreated


async def id_at(cluster_id, hosts, topic):
    async def ask(*question):
        brokers = [(number, host, 9092, None, {}) for number, host in enumerate(hosts)]
        return SimpleNamespace(error_code=0, cluster_id=cluster_id, brokers=brokers, high=0, low=topic)

    return await fetch_full_id(SimpleNamespace(nodes=SimpleNamespace(send_request=ask)), "orders")


@pytest.mark.parametrize(
    ("cluster_id", "hosts", "is_new"), [("one", "ba", True), ("one", "cd", False), ("two", "ab", False)]
)
async def test_only_a_topic_of_the_same_brokers_counts_as_recreated(cluster_id, hosts, is_new):
    assert is_recreated(await id_at("one", "ab", 1), await id_at(cluster_id, hosts, 2)) is is_new
