"""The reply inbox of a process: reads the reply topic from its end, without a group and without commits.

Requests name that topic in ``reply-to``, so a handler answers with an ordinary publish, also in a transaction. Every
process that sends requests reads all replies of the topic, and `ReplyInbox` picks its own.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack
from typing import Final

from aiokafka import TopicPartition

from streamfw.broker import Delivery, Settlement, Source
from streamfw.contracts.supervisor import supervisor_of
from streamfw.errors import BrokerRefused, BrokerUnavailable, SettleError
from streamfw.message import TOMBSTONE
from streamfw_kafka.admin.cluster import Cluster
from streamfw_kafka.protocol.log_reader import reading
from streamfw_kafka.protocol.records import key_of, message_id_of, visible_headers

_CONFIG: Final = {"retention.ms": "3600000"}  # a reply is of no use after its request's timeout


class ReplySource(Source):
    """See `streamfw.broker.Source`. `reply_address` is the topic; see the core's `SharedAddress`."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._settings = cluster.nodes.settings
        self.reply_address = self._settings.reply_topic
        self._next: dict[TopicPartition, int] = {}
        self._opened = AsyncExitStack()
        self._looked = 0.0
        self._stopped = False
        self.closed = False

    async def reopen(self) -> None:
        """See `Source.reopen`. Continues where it was, so replies from the time of an outage arrive."""
        await self._opened.aclose()
        cluster = self._cluster
        name = self.reply_address
        if await cluster.leaders(name, fresh=True) is None:
            if not self._settings.create_topics:
                raise (BrokerUnavailable if self._next else BrokerRefused)(
                    f"Kafka: request() needs the topic {name!r} for its replies: create it, name another with "
                    "reply_topic=, or set create_topics=true"
                )
            await cluster.create(name, partitions=1, config=_CONFIG)
        ends = await cluster.ends(name)
        self._next = {tp: self._next.get(tp, 0) for tp in ends} if self._next else ends
        self._looked = time.monotonic()
        spans = {tp: (first, sys.maxsize) for tp, first in self._next.items()}
        self._reader = await self._opened.enter_async_context(reading(cluster.nodes, spans, wait=0.5))

    async def fetch(self, limit: int, max_bytes: int) -> Sequence[Delivery]:
        """See `Source.fetch`."""
        while not self._stopped:
            task = supervisor_of(self).call("reading replies", self._read(limit))
            await asyncio.wait([task])
            if not task.cancelled() and (found := task.result()):
                return found
        return ()

    async def _read(self, limit: int) -> list[Delivery]:
        if time.monotonic() - self._looked > self._settings.metadata_age:
            self._looked = time.monotonic()
            if len(await self._cluster.partitions(self.reply_address, fresh=True)) != len(self._next):
                await self.reopen()
        found = await self._reader.poll(list(self._next), limit)
        self._next |= {tp: records[-1].offset + 1 for tp, records in found.items()}
        return [
            Delivery(
                name=record.topic,
                body=TOMBSTONE if record.value is None else record.value,
                message_id=message_id_of(record),
                key=key_of(record.key),
                timestamp=record.timestamp / 1000,
                raw_headers=visible_headers(record.headers),
            )
            for records in found.values()
            for record in records
        ]

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[SettleError]:
        """See `Source.settle`. An inbox ends with its process, so it stores no position."""
        return ()

    async def flush(self, deadline: float) -> None:
        """See `Source.flush`."""

    async def stop(self) -> None:
        """See `Source.stop`."""
        self._stopped = True
        await supervisor_of(self).close()

    async def close(self) -> None:
        """See `Source.close`."""
        await self.stop()
        self.closed = True
        await self._opened.aclose()
