"""Compressed batches are unpacked up to a limit, wherever records are read."""

import asyncio
import struct
import tracemalloc
from typing import Any

import pytest
from aiokafka import TopicPartition, codec
from aiokafka.consumer.fetcher import PartitionRecords
from aiokafka.errors import CorruptRecordException
from aiokafka.record.default_records import DefaultRecordBatchBuilder
from aiokafka.record.legacy_records import LegacyRecordBatchBuilder
from aiokafka.record.memory_records import MemoryRecords
from aiokafka.record.util import calc_crc32c

from streamfw import App, Broadcast, Retry, Shared, subscriber
from streamfw.errors import NotPutBack
from streamfw_kafka import Topic
from streamfw_kafka.protocol import fetch_buffers, unpacking
from streamfw_kafka.protocol.fetch_buffers import FetchBuffers, UnpackBudget, readable_batches
from streamfw_kafka.protocol.unpacking import PACKED_BATCH, PackedBatch
from streamfw_kafka.shared import chunk_cache
from streamfw_postgres import PostgresBroker
from tests.brokers.kafka.kafka_apps import all_committed, app_of, broker_of, fill, member, subscription, topic
from tests.brokers.kafka.kafka_kit import desk, new_name, read
from tests.brokers.kafka.protocol.test_kafka_wire import write
from tests.helpers import eventually, pumps_of
from tests.services.kafka import Kafka

TP = TopicPartition("orders", 0)
CODECS = {"gzip": 1, "snappy": 2, "lz4": 3, "zstd": 4}
FORMS = [*CODECS, "raw snappy", "two gzip members", "format 0", "format 1"]
MIB = 1 << 20


def with_records(batch: bytes, records: bytes, number: int) -> bytes:
    """Return a batch with other bytes for its records, in the codec `number`."""
    raw = bytearray(batch[:61]) + records
    raw[22] |= number
    struct.pack_into(">i", raw, 8, len(raw) - 12)
    struct.pack_into(">I", raw, 17, calc_crc32c(bytes(raw[21:])))
    return bytes(raw)


def packed(form: str, values: list[bytes]) -> bytes:
    """Return a compressed batch from offset 0 on."""
    if form.startswith("format"):
        old = LegacyRecordBatchBuilder(int(form[-1]), CODECS["gzip"], 1 << 30)
        for offset, value in enumerate(values):
            old.append(offset, timestamp=1, key=None, value=value)
        return struct.pack(">q", len(values) - 1) + bytes(old.build())[8:]  # the server sets the last offset
    builder = DefaultRecordBatchBuilder(2, 0, 0, -1, -1, -1, 1 << 30)
    for offset, value in enumerate(values):
        builder.append(offset, None, None, value, [])
    plain = bytes(builder.build())
    records = plain[61:]
    if form == "raw snappy":
        return with_records(plain, bytes(codec.snappy_encode(records, xerial_compatible=False)), CODECS["snappy"])
    if form == "two gzip members":
        half = len(records) // 2
        return with_records(plain, codec.gzip_encode(records[:half]) + codec.gzip_encode(records[half:]), 1)
    return with_records(plain, getattr(codec, f"{form}_encode")(records), CODECS[form])


def records_of(data: bytes, limit: int) -> list[Any]:
    response = PartitionRecords(TP, MemoryRecords(data), None, 0, None, None, True, 0)
    return [record for batch in readable_batches(TP, response, data, UnpackBudget(limit)) for record in batch]


@pytest.mark.parametrize("form", FORMS)
def test_a_batch_is_unpacked_up_to_the_limit(form: str) -> None:
    values = [b"a" * 50_000, b"", b"b" * 50_000]
    data = packed(form, values)
    assert [(record.offset, record.value) for record in records_of(data, 100_200)] == [*enumerate(values)]
    (stand_in,) = records_of(data, 100_000)
    assert (stand_in.offset, stand_in.value, type(stand_in.value)) == (2, data, PackedBatch)


@pytest.mark.sampled
@pytest.mark.parametrize("form", FORMS)
def test_unpacking_stops_at_the_limit(form: str) -> None:
    data = packed(form, [bytes(8 * MIB)])
    tracemalloc.start()
    try:
        (stand_in,) = records_of(data, 100_000)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert stand_in.value == data
    assert peak < MIB


@pytest.mark.parametrize("name", CODECS)
def test_a_truncated_stream_is_damage_and_no_dead_letter(name: str) -> None:
    data = packed(name, [bytes(range(256)) * 10])
    with pytest.raises(CorruptRecordException):
        records_of(with_records(data, data[61:-20], CODECS[name]), MIB)


def test_a_chunk_has_a_portion_of_very_many_records(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chunk_cache, "_MAX_CHUNK_RECORDS", 4)
    cache = object.__new__(chunk_cache.ChunkCache)
    cache.unpack_limit, cache._isolation = MIB, 0
    data = packed("zstd", [b"x" * 100] * 10)
    chunks = [cache._decode_chunk(TP, offset, data, None) for offset in (0, 4, 7, 9)]
    assert [(chunk.first, chunk.end) for chunk in chunks] == [(0, 4), (4, 8), (4, 8), (8, 10)]
    assert [list(chunk.records) for chunk in chunks] == [[*range(chunk.first, chunk.end)] for chunk in chunks]


@pytest.fixture
def large(monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """The values of a batch beyond the limit, which is lowered to about 5 MB."""
    monkeypatch.setattr(unpacking, "MIN_UNPACK_LIMIT", 0)
    return [bytes(3 * MIB)] * 2


@pytest.mark.sampled
@pytest.mark.parametrize(
    "form", ["group", "ordered", "transactional", pytest.param("shared", marks=pytest.mark.postgres)]
)
async def test_a_batch_beyond_the_limit_becomes_one_dead_letter(kafka: Kafka, large, form: str, request) -> None:
    name, group = await topic(kafka, 1), new_name("group")
    await fill(kafka, name, [b"first"])
    async with desk(kafka.url) as asked:
        for compression in CODECS:
            await write(asked, name, bytearray(packed(compression, large)))
            await write(asked, name, bytearray(packed(compression, [compression.encode() * 100])))
    brokers = {"default": broker_of(kafka, partitions=1)}
    source: Any = Topic(name)
    if form == "shared":
        brokers["db"] = PostgresBroker(request.getfixturevalue("database").dsn, auto_migrate=True)
        source = Shared(source, store="db")
    options = {"ordered": {"ordered_by": "partition"}, "transactional": {"transactional": True}}.get(form, {})
    handled = []

    @subscriber(source, attempts=3, **options)
    async def handle(body: bytes) -> None:
        handled.append(body)

    async def has_all_letters() -> bool:
        return len(await read(kafka, f"{name}.dead")) >= 4

    async with App(handle, name=group, brokers=brokers).running():
        await eventually(lambda: len(handled) >= 5)
        await eventually(has_all_letters)
        if form != "shared":
            await all_committed(kafka, name, group)
    assert sorted(handled) == sorted([b"first", *(compression.encode() * 100 for compression in CODECS)])
    letters = await read(kafka, f"{name}.dead")
    assert sorted(dict(letter.headers)[PACKED_BATCH].decode() for letter in letters) == sorted(CODECS)
    for letter in letters:
        assert [record.value for record in MemoryRecords(letter.value).next_batch()] == large

    if form == "group":
        async with broker_of(kafka).connect() as connection:
            shown = await connection.peek(subscription(name, ""))
            assert [message.body for message in shown if PACKED_BATCH in message.headers] == [
                letter.value for letter in letters
            ]
            dead_letters = await connection.dead_letters(f"{name}.dead")
            with pytest.raises(NotPutBack, match=r"0 of 4 dead letters .* still packed"):
                await dead_letters.requeue()
            assert await dead_letters.purge() == 4


async def test_a_broadcast_skips_a_batch_beyond_the_limit(kafka: Kafka, large, caplog) -> None:
    name, handled = Broadcast(new_name()), []

    @subscriber(name)
    async def handle(body: bytes) -> None:
        handled.append(body)

    async with app_of(kafka, handle).running() as app, desk(kafka.url) as asked:
        await write(asked, name, bytearray(packed("zstd", large)))
        await app.publish(name, b"later")
        await eventually(lambda: handled)
    assert handled == [b"later"]
    assert "is skipped at offset 1: its batch of records unpacks to more than" in caplog.text


async def test_reads_unpack_no_more_than_they_need(kafka: Kafka, large, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fetch_buffers, "READ_BYTES", MIB)
    name = await topic(kafka, 4)
    values = [bytes(MIB)] * 3
    for partition in range(4):
        for _ in range(2):
            options = {"compression_type": "zstd", "max_batch_size": 4 * MIB, "max_request_size": 4 * MIB}
            await fill(kafka, name, values, partition=partition, linger_ms=20, **options)
    async with member(kafka, name, new_name("group")) as reader:
        buffers: FetchBuffers = reader.source.membership.consumer._buffers
        positions = []
        while len(positions) < 24:
            # First single records, so that each partition stops within a batch.
            fetched = await asyncio.wait_for(reader.source.fetch(1 if len(positions) < 6 else 500, 2 * MIB), 20)
            positions += [(delivery.partition, delivery.offset) for delivery in fetched]
            assert len(fetched) <= 2
            assert len(reader.source._read_ahead.queue) <= 8
            assert len(buffers._budget.large) <= 2
    for partition in range(4):
        assert [offset for number, offset in positions if number == partition] == [*range(6)]


@pytest.mark.parametrize("codec_number", [0, CODECS["zstd"]])
@pytest.mark.parametrize("part", ["value", "key", "header", "header name"])
def test_large_keys_and_headers_are_noticed_among_small_records(part: str, codec_number: int) -> None:
    def sized(name: str) -> bytes:
        return b"a" * (100_000 if name == part else 10)

    builder = DefaultRecordBatchBuilder(2, codec_number, 0, -1, -1, -1, 1 << 30)
    builder.append(0, None, None, None, [])
    builder.append(1, None, sized("key"), sized("value"), [(sized("header name").decode(), sized("header"))])
    builder.append(2, None, None, b"", [])
    data, budget = bytes(builder.build()), UnpackBudget(MIB)
    response = PartitionRecords(TP, MemoryRecords(data), None, 0, None, None, True, 0)
    assert [record.offset for batch in readable_batches(TP, response, data, budget) for record in batch] == [0, 1, 2]
    assert budget.has_large_headers == (part != "value")


@pytest.mark.sampled
@pytest.mark.parametrize("form", ["header", "key", "uncompressed", pytest.param("shared", marks=pytest.mark.postgres)])
async def test_large_keys_and_headers_count_towards_max_bytes(kafka: Kafka, form: str, request) -> None:
    name, padding, handled = await topic(kafka, 1), b"a" * 100_000, []
    parts: Any = {"key": padding} if form == "key" else {"key": b"k", "headers": [("padding", padding)]}
    await fill(kafka, name, [b"1"] * 40, compression_type=None if form == "uncompressed" else "zstd", **parts)
    brokers: Any = {"default": broker_of(kafka, partitions=1)}
    source: Any = name
    if form == "shared":
        brokers["db"] = PostgresBroker(request.getfixturevalue("database").dsn, auto_migrate=True)
        source = Shared(Topic(name), store="db")
    most_in_flight = 0

    @subscriber(source, ordered_by="key", max_bytes=5 * len(padding))
    async def handle(number: int) -> None:
        nonlocal most_in_flight
        most_in_flight = max(most_in_flight, pumps_of(app)[0].in_flight)
        handled.append(number)
        if len(handled) == 1:
            raise Retry(after=0.3)  # the others of its key are fetched meanwhile

    app = App(handle, name=new_name("group"), brokers=brokers)
    async with app.running():
        await eventually(lambda: len(handled) == 41)
    assert most_in_flight <= 5
