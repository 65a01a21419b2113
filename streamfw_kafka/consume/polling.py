"""Chooses the partitions for each ``getmany``, and keeps the records that do not fit into a fetch.

- A partition is not read further while it has too many open messages, or the oldest is too far back. It is left out of
  ``getmany``, which keeps its buffer. ``pause`` would discard the buffer.
- ``getmany`` empties the buffers in the order of their arrival. With a backlog in one partition, the others would have
  to wait for thousands of messages. So partitions that were not served in this round come first.
- ``getmany`` limits the number of records, not of bytes. Records beyond the byte budget wait for the next fetch.
- aiokafka reads ahead into its own buffer while handlers run.
"""

from __future__ import annotations

import time
from collections import deque
from typing import TypeAlias

from aiokafka import TopicPartition

from streamfw_kafka.protocol.group_consumer import NOTHING, GroupConsumer

from .damaged import DamagedPartitions
from .joining import GroupJoiner
from .membership import Membership
from .partition import KafkaDelivery
from .retry_topic import LongPauseRewriter, Waiting

POLL = 0.2  # seconds; how long a stop, or a partition that is no longer full, has to wait at most
LONG_POLL = 1.0  # seconds, while only new records matter
MOST = 500  # records per getmany
ALONE = 0.05  # seconds to wait for a damaged partition, because the others wait as well
Records: TypeAlias = dict[TopicPartition, list[KafkaDelivery]]


class Poller:
    """Gives each partition that has room its turn."""

    def __init__(self, opening: GroupJoiner, damaged: DamagedPartitions, waiting: Waiting) -> None:
        self._opening = opening
        self._damaged = damaged
        self._waiting = waiting
        self._rewriter = LongPauseRewriter(waiting, opening)
        self._served: set[TopicPartition] = set()  # in this round

    async def poll(self, group: Membership, most: int, wait: bool) -> Records:
        """Return at most `most` records. Does not suspend after the client has returned any."""
        consumer = group.consumer
        parts = group.parts
        open_limit, window_limit = self._opening.limits()
        if self._opening.retry_name is not None:
            self._rewriter.look(group)
        ready = [tp for tp, part in parts.items() if not part.full(open_limit, window_limit)]

        records: Records = {}
        if self._damaged:
            if alone := self._damaged.next(parts, time.monotonic()):
                tp, few = alone
                records = await consumer.getmany(tp, timeout_ms=int(ALONE * 1000), max_records=min(few, most))
            ready = self._damaged.without(ready)
        if records:
            return records

        unserved = [tp for tp in ready if tp not in self._served]
        if 0 < len(unserved) < len(ready):
            records = await consumer.getmany(*unserved, timeout_ms=0, max_records=most)
        if not records:
            records = await self._begin_round(consumer, ready, most, wait, are_all=len(ready) == len(parts))
        self._served.update(records)
        return records

    async def _begin_round(
        self, consumer: GroupConsumer, ready: list[TopicPartition], most: int, wait: bool, are_all: bool
    ) -> Records:
        self._served.clear()
        if wait and are_all and not self._waiting:
            # Without arguments: all partitions, including those that are assigned during the call.
            records: Records = await consumer.getmany(timeout_ms=int(LONG_POLL * 1000), max_records=most)
            consumer.expect(records != {})
        else:
            timeout_ms = int(POLL * 1000) if wait else 0
            records = await consumer.getmany(*ready or (NOTHING,), timeout_ms=timeout_ms, max_records=most)
        return records


class ReadAhead:
    """The deliveries that are open in their partitions, and that no fetch has returned yet."""

    def __init__(self) -> None:
        self.queue: deque[KafkaDelivery] = deque()
        self._average = 0.0  # average size of a body, in bytes

    def estimated_bytes(self) -> float:
        """Return the probable size of all bodies."""
        return len(self.queue) * self._average

    def first_live(self) -> KafkaDelivery | None:
        """Return the next delivery whose partition is still ours."""
        return next((delivery for delivery in self.queue if delivery.part.live), None)

    def take(self, limit: int, max_bytes: int) -> list[KafkaDelivery]:
        """Remove and return the next deliveries. Those of lost partitions are dropped."""
        found: list[KafkaDelivery] = []
        while self.queue and len(found) < limit:
            max_bytes -= len(self.queue[0].body)
            if max_bytes < 0 and found:
                break
            delivery = self.queue.popleft()
            if delivery.part.live:
                found.append(delivery)
        return found

    def fit(self, found: list[KafkaDelivery], max_bytes: int) -> list[KafkaDelivery]:
        """Return the deliveries that fit into the byte budget, and keep the others for the next fetch. Usually only
        some bodies are measured, to see whether the budget could matter."""
        if not found:
            return found
        roomy = max_bytes > 4 * self._average * MOST > 0
        sizes = [len(delivery.body) for delivery in ((*found[::8], found[-1]) if roomy else found)]
        self._average = max(self._average * 0.9, sum(sizes) / len(sizes), 1.0)
        if roomy:
            if max_bytes > 4 * self._average * MOST:
                return found
            sizes = [len(delivery.body) for delivery in found]
        if sum(sizes) <= max_bytes:
            return found
        fitting = 0
        while fitting < len(sizes) and (max_bytes := max_bytes - sizes[fitting]) >= 0:
            fitting += 1
        fitting = max(fitting, 1)
        self.queue.extend(found[fitting:])
        return found[:fitting]
