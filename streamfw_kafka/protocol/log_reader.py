"""Reads records from one offset to another, without a consumer group. For commands, dead letters and replies."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any, Final, TypeAlias

from aiokafka import AIOKafkaConsumer, ConsumerRecord, TopicPartition
from aiokafka.errors import KafkaError

from streamfw.errors import BrokerError, BrokerUnavailable
from streamfw_kafka.errors import translated
from streamfw_kafka.private import CONSUMING
from streamfw_kafka.settings import Settings, client_arguments

from .buffers import Buffers
from .clients import throttled, use_links
from .nodes import Nodes
from .undecodable_headers import tolerate_undecodable_headers

Spans: TypeAlias = "Mapping[TopicPartition, tuple[int, int]]"
"""The first offset of each partition, and the offset to stop before."""

_MOST: Final = 500  # records per read
_PATIENCE: Final = 500  # milliseconds per read
_CLOSE: Final = 5.0


class Reader:
    """Created by `reading`."""

    def __init__(self, consumer: AIOKafkaConsumer, spans: Spans, settings: Settings) -> None:
        self._consumer = consumer
        self._spans = dict(spans)
        self._next = {tp: first for tp, (first, _) in spans.items()}
        self._timeout = 2 * settings.request_timeout

    def leave(self, tp: TopicPartition) -> None:
        """Stop reading this partition."""
        self._spans.pop(tp, None)

    async def some(self) -> list[Any]:
        """Return the next records (aiokafka's), in order within each partition. Empty at the end.

        Raises a `BrokerError`, also if nothing arrives for twice `request_timeout`.
        """
        try:
            async with asyncio.timeout(self._timeout) as limit:
                while left := [tp for tp in self._spans if await self._consumer.position(tp) < self._spans[tp][1]]:
                    found = await self.poll(left)
                    if records := [r for tp, some in found.items() for r in some if r.offset < self._spans[tp][1]]:
                        return records
                    if pause := throttled(self._consumer._client):
                        limit.reschedule(asyncio.get_running_loop().time() + pause + self._timeout)
        except (KafkaError, TimeoutError) as error:
            raise self._failed(error) from error
        return []

    def _failed(self, error: Exception) -> BrokerError:
        topics = sorted({tp.topic for tp in self._spans})
        return translated(error, f"reading {', '.join(map(repr, topics))}")

    async def poll(self, partitions: Sequence[TopicPartition], most: int = _MOST) -> dict[TopicPartition, list[Any]]:
        """Return the records that arrive within a moment. Raises a `BrokerError`."""
        try:
            found: dict[TopicPartition, list[Any]] = await self._consumer.getmany(
                *partitions, timeout_ms=_PATIENCE, max_records=most
            )
        except UnicodeDecodeError:
            # An undecodable header name: happens once per process, and loses what the call had taken.
            tolerate_undecodable_headers()
            for tp in partitions:
                self._consumer.seek(tp, self._next[tp])
            return {}
        except KafkaError as error:
            raise self._failed(error) from error
        self._next |= {tp: some[-1].offset + 1 for tp, some in found.items()}
        return found


def _with_places(tp: TopicPartition, records: Iterable[Any]) -> list[Any]:
    """Return records that know their partition. Those of the oldest message format have no time, and get the time 0."""
    return [
        ConsumerRecord(
            *tp, r.offset, max(0, r.timestamp or 0), r.timestamp_type, r.key, r.value, r.checksum,
            -1 if r.key is None else len(r.key), -1 if r.value is None else len(r.value), tuple(r.headers),
        )
        for r in records
    ]  # fmt: skip


@asynccontextmanager
async def reading(nodes: Nodes, spans: Spans, wait: float = 0.1) -> AsyncIterator[Reader]:
    """Read these partitions. Deleted records are left out. The server may wait `wait` seconds for new ones. Raises a
    `BrokerError`."""
    CONSUMING.require()
    settings = nodes.settings
    consumer = AIOKafkaConsumer(
        group_id=None,
        auto_offset_reset="earliest",
        isolation_level=settings.isolation,
        fetch_max_wait_ms=round(wait * 1000),
        **client_arguments(settings),
    )
    use_links(consumer._client, nodes)
    try:
        try:
            async with asyncio.timeout(settings.connect_timeout):
                await consumer.start()
        except (KafkaError, OSError, TimeoutError) as error:
            raise translated(error, "connecting to read a topic") from error
        consumer._fetcher._records = Buffers(_with_places)
        consumer.assign(list(spans))
        for tp, (first, _) in spans.items():
            consumer.seek(tp, first)
        yield Reader(consumer, spans, settings)
    finally:
        # `stop` repeats the error of a failed fetch, which concerns only the caller.
        await asyncio.wait([nodes.tasks.call("closing a reader", consumer.stop())], timeout=_CLOSE)


async def record_at(nodes: Nodes, tp: TopicPartition, offset: int) -> Any | None:
    """Return one record, or None if it cannot be read any more."""
    try:
        async with reading(nodes, {tp: (offset, offset + 1)}) as reader:
            found = await reader.some()
    except BrokerUnavailable:
        return None
    return found[0] if found else None
