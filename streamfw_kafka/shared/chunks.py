"""Fetches ranges of a topic without a consumer, and caches them. Claims read scattered offsets, for which a consumer
would have to seek and discard its buffers. Unfinished records outlive their chunk in a second cache."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final, Protocol

import msgspec
from aiokafka import TopicPartition
from aiokafka.consumer import fetcher
from aiokafka.consumer.fetcher import PartitionRecords
from aiokafka.errors import (
    CorruptRecordException,
    KafkaError,
    LeaderNotAvailableError,
    OffsetOutOfRangeError,
    UnsupportedCodecError,
)

from streamfw.contracts.logs import OFFSET_BITS, OFFSET_MASK
from streamfw.errors import BrokerUnavailable
from streamfw_kafka.admin.cluster import Cluster
from streamfw_kafka.errors import response_error, translated
from streamfw_kafka.protocol.buffers import of_one_format, readable_batches
from streamfw_kafka.protocol.epochs import NO_EPOCH, last_batch, lost_from
from streamfw_kafka.protocol.requests import FetchRequest
from streamfw_kafka.protocol.undecodable_headers import tolerate_undecodable_headers

CACHE = 32 << 20  # bytes for each of the two caches of a reader
# Bytes per fetch, for a sequence and for single records.
LARGE = 1 << 20
SMALL = 32 << 10
_RECORD: Final = 400  # bytes of a cached record beside its value


class Record(Protocol):
    """A record as aiokafka decodes it."""

    offset: int
    timestamp: int | None
    key: bytes | None
    value: bytes | None
    headers: Sequence[tuple[str, bytes | None]]


class Chunk(msgspec.Struct):
    """All readable records from address `first` to before `end`. `leader_epoch` is that of the last batch."""

    first: int
    end: int
    records: dict[int, Record]
    size: int = 0
    leader_epoch: int = NO_EPOCH


class Chunks:
    """The records of one topic. Methods raise `BrokerError`."""

    def __init__(self, cluster: Cluster, topic: str, committed: bool) -> None:
        self._cluster = cluster
        self._topic = topic
        self._isolation = int(committed)
        self._what = f"reading topic {topic!r}"
        self.unfinished: Callable[[], set[int]] = set
        self.record_size = 1000.0
        self.clear()

    def clear(self) -> None:
        """Empty the cache."""
        self._chunks: dict[int, Chunk] = {}  # the least recently used first
        self._firsts: list[int] = []
        self._size = 0
        self.spare: dict[int, Record] = {}

    def cached(self, address: int) -> Chunk | None:
        """Return a chunk that covers an address."""
        at = bisect_right(self._firsts, address)
        if not at or (chunk := self._chunks[self._firsts[at - 1]]).end <= address:
            return None
        self._chunks[chunk.first] = self._chunks.pop(chunk.first)
        return chunk

    def _keep(self, chunk: Chunk) -> None:
        at = bisect_right(self._firsts, chunk.first - 1)
        while at < len(self._firsts) and (
            self._firsts[at] == chunk.first or self._chunks[self._firsts[at]].end <= chunk.end
        ):
            self._size -= self._chunks.pop(self._firsts.pop(at)).size
        self._firsts.insert(at, chunk.first)
        self._chunks[chunk.first] = chunk
        self._size += chunk.size
        if chunk.records:
            self.record_size += (chunk.size / len(chunk.records) - self.record_size) / 4
        if self._size > CACHE:
            self._evict()

    def _evict(self) -> None:
        """Drop half of the chunks at once, because listing the unfinished records is expensive."""
        records = self.spare
        self.spare = {}
        room = CACHE
        while self._size > CACHE // 2 and len(self._chunks) > 1:
            oldest = self._chunks.pop(next(iter(self._chunks)))
            del self._firsts[bisect_right(self._firsts, oldest.first) - 1]
            self._size -= oldest.size
            records |= oldest.records
        for address in sorted(self.unfinished().intersection(records)):
            one = records[address]
            room -= _RECORD + len(one.value or b"") + len(one.key or b"") + sum([len(v or b"") for _, v in one.headers])
            if room < 0:
                break
            self.spare[address] = one

    async def fetch(self, address: int, size: int) -> Chunk | None:
        """Fetch from an address on. None: it is outside of its partition. The chunk is empty at the readable end."""
        tp = TopicPartition(self._topic, address >> OFFSET_BITS)
        cache = self._chunks
        request = FetchRequest(0, 0, size, self._isolation, [(tp.topic, [(tp.partition, address & OFFSET_MASK, size)])])
        fresh = False

        async def once() -> Chunk | None:
            nonlocal fresh
            leaders = await self._cluster.leaders(self._topic, fresh) or ()
            fresh = True
            if tp.partition >= len(leaders) or leaders[tp.partition] < 0:
                raise LeaderNotAvailableError(f"partition {tp.partition} has no leader")
            response = await self._cluster.nodes.ask(request, self._what, node=leaders[tp.partition])
            if not response.topics:
                raise BrokerUnavailable(f"Kafka: {self._what}: the server throttles this client")
            answer = response.topics[0][1][0]
            if answer[1] == OffsetOutOfRangeError.errno:
                return None
            if answer[1]:
                raise response_error(answer[1])
            aborted = answer[-3 if response.API_VERSION >= 11 else -2]
            try:
                return self._decoded(tp, address, answer[-1] or b"", aborted)
            except UnicodeDecodeError:
                tolerate_undecodable_headers()
                return self._decoded(tp, address, answer[-1], aborted)

        chunk = await self._cluster.patiently(self._what, once)
        if chunk is not None and chunk.end > address and cache is self._chunks:
            self._keep(chunk)
        return chunk

    def _decoded(self, tp: TopicPartition, address: int, raw: bytes, aborted: object) -> Chunk:
        base = address & ~OFFSET_MASK
        offset = address & OFFSET_MASK
        batches = PartitionRecords(
            tp, fetcher.MemoryRecords(of_one_format(raw)), aborted, 0, None, None, True, self._isolation
        )
        records: list[Record] = []
        try:
            for batch in readable_batches(tp, batches):
                records += [*batch]  # all of a batch, or none
        except (CorruptRecordException, UnsupportedCodecError) as error:
            if batches.next_fetch_offset <= offset:
                advice = "pip install cramjam" if isinstance(error, UnsupportedCodecError) else "to skip it, seek"
                text = f"Kafka: {tp.topic}-{tp.partition} cannot be read from offset {offset} on: {error}; {advice}"
                raise BrokerUnavailable(text) from error
        size = max(len(raw), sum([len(one.value or b"") for one in records])) + _RECORD * (len(records) + 1)
        first = min(address, base + records[0].offset) if records else address  # batches come whole
        by_address = {base + one.offset: one for one in records}
        return Chunk(first, base + batches.next_fetch_offset, by_address, size, last_batch(raw)[0])

    async def lost(self, leader: int, epochs: Mapping[int, int]) -> list[int]:
        """Return the first lost addresses on a node. `epochs` has the leader epoch before each of some addresses."""
        read = {
            TopicPartition(self._topic, at >> OFFSET_BITS): (epoch, at & OFFSET_MASK) for at, epoch in epochs.items()
        }
        try:
            found = await lost_from(partial(self._cluster.nodes.ask, what=self._what, node=leader), read)
        except KafkaError as error:
            raise translated(error, self._what) from error
        return [(tp.partition << OFFSET_BITS) + offset for tp, offset in found.items()]

    async def wait(self, leader: int, ends: Mapping[int, int], seconds: float) -> bool:
        """Wait until a node has something new behind these offsets of partitions. Return False after `seconds`."""
        wanted = [(self._topic, [(partition, end, 1) for partition, end in ends.items()])]
        request = FetchRequest(int(seconds * 1000), 1, 1, self._isolation, wanted)
        response = await self._cluster.nodes.ask(request, self._what, node=leader, use="waiting")
        answers = [answer for _, some in response.topics for answer in some]
        if not answers or any(answer[1] for answer in answers):
            raise BrokerUnavailable(f"Kafka: {self._what}: a partition has changed")
        return any(answer[-1] for answer in answers)
