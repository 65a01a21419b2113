"""An independent look at a Kafka server: its nodes, topics and leaders."""

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from uuid import uuid4

from aiokafka import AIOKafkaConsumer, AIOKafkaProducer
from aiokafka.admin import AIOKafkaAdminClient, NewTopic
from aiokafka.client import AIOKafkaClient
from aiokafka.errors import KafkaError, for_code
from aiokafka.protocol import metadata

__all__ = ["coordinator", "create_topic", "delete_topic", "exercise", "known_to", "leader"]


async def known_to(address: str, node: int, cluster: str) -> set[int]:
    """The numbers of the nodes that the node at ``host:port`` knows to be alive; empty while it does not answer.

    What answers there for another cluster has taken the port: that is no answer.
    """
    client = AIOKafkaClient(bootstrap_servers=address, request_timeout_ms=2_000)
    try:
        await client.bootstrap()
        answer = (await client.send(node, metadata.MetadataRequest([]))).to_object()
        return {broker["node_id"] for broker in answer["brokers"]} if answer["cluster_id"] == cluster else set()
    except KafkaError:
        return set()
    finally:
        await client.close()


async def create_topic(bootstrap: str, name: str, partitions: int, copies: int, settings: Mapping[str, str]) -> None:
    """Make a topic and wait until every node that answers knows a leader for each of its partitions."""
    topic = NewTopic(name, partitions, copies, topic_configs=settings)
    async with _admin(bootstrap) as admin:
        for _, code, message in (await admin.create_topics([topic])).topic_errors:
            if code:
                raise for_code(code)(message)
    async with _client(bootstrap) as client:
        for node in [broker.nodeId for broker in client.cluster.brokers()]:
            await _wait_for_leaders(client, node, name, partitions)


async def delete_topic(bootstrap: str, name: str) -> None:
    """Delete a topic, and wait until its leaders have dropped it. The controller answers before that."""
    async with _admin(bootstrap) as admin:
        await admin.delete_topics([name])
        while name in await admin.list_topics():  # noqa: ASYNC110, Kafka must be polled
            await asyncio.sleep(0.02)
    # A node updates its metadata before its partitions, but applies one change after the other.
    await create_topic(bootstrap, f"after-deletion-{uuid4().hex}", 1, 1, {})


async def delete_topics(bootstrap: str, prefix: str) -> None:
    """Delete the topics whose names begin with `prefix`."""
    async with _admin(bootstrap) as admin:
        await admin.delete_topics([name for name in await admin.list_topics() if name.startswith(prefix)])


async def exercise(bootstrap: str) -> None:
    """Use what most clients use of a server once: write a record, read it in a group, commit."""
    await create_topic(bootstrap, "exercise", 1, 1, {})
    await coordinator(bootstrap, "exercise")
    async with AIOKafkaProducer(bootstrap_servers=bootstrap, enable_idempotence=True) as producer:
        await producer.send_and_wait("exercise", b"value", key=b"key")
    consumer = AIOKafkaConsumer(
        "exercise",
        bootstrap_servers=bootstrap,
        group_id="exercise",
        auto_offset_reset="earliest",
        enable_auto_commit=False,
    )
    async with consumer:
        await consumer.getone()
        await consumer.commit()


async def leader(bootstrap: str, topic: str, partition: int) -> int:
    """The number of the node that leads a partition; waits while there is none."""
    async with _client(bootstrap) as client:
        while True:
            leaders = await _leaders(client, client.get_random_node(), topic)
            if partition in leaders:
                return leaders[partition]
            await asyncio.sleep(0.02)


async def coordinator(bootstrap: str, group: str) -> int:
    """The number of the node that coordinates a consumer group; waits while there is none."""
    async with _admin(bootstrap) as admin:
        while True:
            try:
                node: int = await admin.find_coordinator(group)
                return node
            except KafkaError as error:
                if not error.retriable:
                    raise
            await asyncio.sleep(0.02)


async def _wait_for_leaders(client: AIOKafkaClient, node: int, topic: str, partitions: int) -> None:
    try:
        while len(await _leaders(client, node, topic)) < partitions:  # noqa: ASYNC110, Kafka must be polled
            await asyncio.sleep(0.02)
    except KafkaError:
        pass  # it is down, or frozen: nobody will ask it


async def _leaders(client: AIOKafkaClient, node: int, topic: str) -> dict[int, int]:
    """Who leads which partition, as far as this node knows."""
    response = await client.send(node, metadata.MetadataRequest([topic]))
    return {
        each["partition"]: each["leader"]
        for known in response.to_object()["topics"]
        for each in known["partitions"]
        if each["leader"] >= 0
    }


@asynccontextmanager
async def _client(bootstrap: str) -> AsyncIterator[AIOKafkaClient]:
    client = AIOKafkaClient(bootstrap_servers=bootstrap, request_timeout_ms=5_000)
    try:
        await client.bootstrap()
        yield client
    finally:
        await client.close()


@asynccontextmanager
async def _admin(bootstrap: str) -> AsyncIterator[AIOKafkaAdminClient]:
    admin = AIOKafkaAdminClient(bootstrap_servers=bootstrap)
    try:
        await admin.start()
        yield admin
    finally:
        await admin.close()
