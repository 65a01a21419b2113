"""Quotas, the size of requests, idle connections, and the partitioner of librdkafka."""

import asyncio
import random

import confluent_kafka
import pytest
from aiokafka.protocol.api import Request, RequestStruct, Response
from aiokafka.protocol.types import Array, Boolean, Float64, Int16, Int32, Schema, String

from streamfw import subscriber
from streamfw.errors import TooLarge, Unavailable
from streamfw_kafka.protocol.link import Link
from tests.brokers.kafka.kafka_apps import all_committed, app_of, fill, filled, topic
from tests.brokers.kafka.kafka_kit import desk, new_name, read
from tests.helpers import eventually
from tests.services.kafka import ONE, own

TEXT = String("utf-8")
ENTITY = ("entity", Array(("type", TEXT), ("name", TEXT)))
EVENT_HUBS = 1_046_528


class QuotaAltered(Response):
    API_KEY, API_VERSION = 49, 0
    SCHEMA = Schema(("throttle_time_ms", Int32), ("entries", Array(("code", Int16), ("said", TEXT), ENTITY)))


class QuotaStruct(RequestStruct):
    API_KEY, API_VERSION, RESPONSE_TYPE = 49, 0, QuotaAltered
    CHANGES = ("changes", Array(("key", TEXT), ("value", Float64), ("remove", Boolean)))
    SCHEMA = Schema(("entries", Array(ENTITY, CHANGES)), ("validate_only", Boolean))


class AlterQuota(Request[QuotaStruct]):
    API_KEY = 49

    def __init__(self, client, key, value):
        self.entry = [("client-id", client)], [(key, value, False)]

    def build(self, request_struct_class):
        return request_struct_class([self.entry], False)


async def limited(kafka, key, rate):
    """Return a client id with a quota. The server allows a burst of ten seconds."""
    client = new_name("client")
    async with desk(kafka.url) as it:
        assert (await it.cluster.nodes.send_request(AlterQuota(client, key, rate), "quota")).entries[0][0] == 0
    return client


async def test_a_publish_waits_for_a_quota_beyond_the_request_timeout(kafka, caplog):
    client, name = await limited(kafka, "producer_byte_rate", 10_000), await topic(kafka, 1)
    async with desk(kafka.url, client_id=client, request_timeout=3) as it:
        assert await it.publish(name, bytes(140_000)) == ()
        link = it.cluster.nodes._connections[1, "publishing"]
        assert "exceeds a quota" in caplog.text
        assert await it.publish(name, b"2") == ()
        assert link.connected()
    assert len(await read(kafka, name)) == 2


async def test_a_publish_that_cannot_wait_so_long_names_the_quota(kafka):
    client, name = await limited(kafka, "producer_byte_rate", 1000), await topic(kafka, 1)
    async with desk(kafka.url, client_id=client, publish_timeout=3) as it:
        assert await it.publish(name, bytes(500_000)) == ()
        (error,) = await it.publish(name, b"2")
    assert type(error) is Unavailable and "exceeds a quota" in str(error)
    assert len(await read(kafka, name)) == 1


async def test_health_names_the_quota_of_a_consumer(kafka):
    client, name = await limited(kafka, "consumer_byte_rate", 1000), await topic(kafka, 1)

    @subscriber(name)
    async def handle(body: bytes) -> None: ...

    app = app_of(kafka, handle, name=new_name(), client_id=client)
    async with app.running():
        await fill(kafka, name, [bytes(500_000)])
        await eventually(lambda: "exceeds a quota" in str(app.health()))
        assert not app.health().ok


async def published_by_a_handler(kafka, out, messages, transactional, **options):
    name, group = await filled(kafka, 1, 1), new_name()

    @subscriber(name, transactional=transactional, attempts=1)
    async def send(number: int) -> None:
        await asyncio.gather(*(app.publish(out, body, key=key) for key, body in messages))

    app = app_of(kafka, send, name=group, **options)
    async with app.running():
        await all_committed(kafka, name, group)

    async def visible():
        records = await read(kafka, out)
        return len(records) == len(messages) and records

    return await eventually(visible)


@pytest.mark.sampled
@pytest.mark.parametrize("transactional", [False, True])
async def test_no_request_exceeds_max_request(kafka, monkeypatch, transactional):
    sizes, send = [], Link._send_now

    def measured(self, request):
        struct = request.prepare(self._versions) if isinstance(request, Request) else request
        sizes.append(len(struct.encode()) + 30)
        return send(self, request)

    monkeypatch.setattr(Link, "_send_now", measured)
    rng = random.Random(1)
    messages = [(str(n), rng.randbytes(rng.choice([100, 120_000, 900_000]))) for n in range(16)]
    records = await published_by_a_handler(
        kafka, await topic(kafka, 8), messages, transactional, max_request=EVENT_HUBS
    )
    assert {record.key.decode(): record.value for record in records} == dict(messages)
    assert 900_000 < max(sizes) <= EVENT_HUBS


@pytest.mark.long
async def test_a_server_with_small_requests(services_directory, monkeypatch):
    with own(ONE, services_directory, settings={"socket.request.max.bytes": str(EVENT_HUBS)}) as server:
        for transactional in (False, True):
            await test_no_request_exceeds_max_request(server.facts, monkeypatch, transactional)


async def test_a_record_beyond_max_request_is_too_large(kafka):
    name = await topic(kafka)
    async with desk(kafka.url, max_request=50_000) as it:
        large, small = await it.publish(name, bytes(50_000), b"1")
        (headers,) = await it.publish(name, b"1", headers={"a": random.randbytes(50_000)}, stored=True)
    assert type(large) is TooLarge and "max_request=50000" in str(large) and small is None
    assert not large.headers_over and headers.headers_over


async def test_an_idle_connection_is_closed_and_replaced(kafka):
    name = await topic(kafka)
    async with desk(kafka.url, max_idle=1) as it:
        assert await it.publish(name, b"1") == ()
        link = await it.cluster.nodes.connection(1, "publishing")
        await eventually(lambda: not link.connected())
        assert await it.publish(name, b"2") == ()


@pytest.mark.sampled
@pytest.mark.parametrize("transactional", [False, True])
@pytest.mark.parametrize(("ours", "theirs"), [("crc32", {}), ("murmur2", {"partitioner": "murmur2"})])
async def test_keys_have_the_partitions_of_librdkafka(kafka, ours, theirs, transactional):
    name, keys, places = await topic(kafka, 7), [f"clé-{n**3}" for n in range(100)], {}
    records = await published_by_a_handler(kafka, name, [(key, b"") for key in keys], transactional, partitioner=ours)
    producer = confluent_kafka.Producer({"bootstrap.servers": kafka.bootstrap, **theirs})
    for key in keys:
        producer.produce(name, b"", key, on_delivery=lambda _, sent: places.update({sent.key(): sent.partition()}))
    await asyncio.to_thread(producer.flush)
    assert {record.key: record.partition for record in records} == places
