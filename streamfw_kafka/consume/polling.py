"""Chooses the partitions for each call of aiokafka's ``getmany``, and keeps the records that do not fit into a fetch.

- A partition is *full*, and not read further, while it has too many open (unsettled) messages, or the oldest is too far
  back. It is left out of ``getmany``, which keeps its buffer. ``pause`` would discard the buffer.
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

from streamfw_kafka.protocol.group_consumer import NO_PARTITION, GroupConsumer

from .damaged_partitions import DamagedPartitions
from .group_joiner import GroupJoiner
from .membership import Membership
from .partition import KafkaDelivery
from .retry_topic import LongDelayRewriter, WaitingRetries

POLL_SECONDS = 0.2  # how long a stop, or a partition that is no longer full, has to wait at most
LONG_POLL_SECONDS = 1.0  # while only new records matter
MAX_RECORDS_PER_POLL = 500
DAMAGED_POLL_SECONDS = 0.05  # time to wait for a damaged partition; short, because the others wait as well
Records: TypeAlias = dict[TopicPartition, list[KafkaDelivery]]


class PartitionPoller:
    """Polls the partitions that are not full, in rounds, so that a backlog in one does not starve the others."""

    def __init__(self, joiner: GroupJoiner, damaged: DamagedPartitions, waiting_retries: WaitingRetries) -> None:
        self._joiner = joiner
        self._damaged = damaged
        self._waiting_retries = waiting_retries
        self._rewriter = LongDelayRewriter(waiting_retries, joiner)
        self._served: set[TopicPartition] = set()  # the partitions that have returned records in this round

    async def poll(self, membership: Membership, max_records: int, wait: bool) -> Records:
        """Return at most `max_records` records. Does not suspend after the client has returned any."""
        consumer = membership.consumer
        partitions = membership.partitions
        open_limit, window_limit = self._joiner.partition_limits()
        if self._joiner.retry_topic_name is not None:
            self._rewriter.check(membership)  # may pause the partitions of the retry topic, or relieve them
        ready = [tp for tp, partition in partitions.items() if not partition.is_full(open_limit, window_limit)]

        records: Records = {}
        # A damaged partition is read alone, so that its error loses no records of the others.
        if self._damaged:
            if damaged_due := self._damaged.next_due(partitions, time.monotonic()):
                tp, damaged_limit = damaged_due
                records = await consumer.getmany(
                    tp, timeout_ms=int(DAMAGED_POLL_SECONDS * 1000), max_records=min(damaged_limit, max_records)
                )
            ready = self._damaged.undamaged(ready)
        if records:
            return records

        # Give the unserved partitions a turn, without waiting. If they have nothing, a new round begins.
        unserved = [tp for tp in ready if tp not in self._served]
        if 0 < len(unserved) < len(ready):
            records = await consumer.getmany(*unserved, timeout_ms=0, max_records=max_records)
        if not records:
            records = await self._start_round(
                consumer, ready, max_records, wait, all_are_ready=len(ready) == len(partitions)
            )
        self._served.update(records)
        return records

    async def _start_round(
        self, consumer: GroupConsumer, ready: list[TopicPartition], max_records: int, wait: bool, all_are_ready: bool
    ) -> Records:
        """Poll all `ready` partitions. `all_are_ready`: every owned partition is among them."""
        self._served.clear()
        if wait and all_are_ready and not self._waiting_retries:
            # Without arguments: all partitions, including those that are assigned during the call.
            records: Records = await consumer.getmany(timeout_ms=int(LONG_POLL_SECONDS * 1000), max_records=max_records)
            consumer.adjust_fetch_wait(records != {})
        else:
            timeout_ms = int(POLL_SECONDS * 1000) if wait else 0
            # `NO_PARTITION` only waits. Without any argument, ``getmany`` would read the full partitions too.
            records = await consumer.getmany(*ready or (NO_PARTITION,), timeout_ms=timeout_ms, max_records=max_records)
        return records


class ReadAhead:
    """The deliveries that were read from the client and marked as open, but that no fetch has returned yet."""

    def __init__(self) -> None:
        self.queue: deque[KafkaDelivery] = deque()
        self._average_bytes = 0.0  # average size of a body

    def estimated_bytes(self) -> float:
        """Return the probable size of all bodies."""
        return len(self.queue) * self._average_bytes

    def first_live(self) -> KafkaDelivery | None:
        """Return the next delivery whose partition is still ours."""
        return next((delivery for delivery in self.queue if delivery.owned_partition.is_live), None)

    def take(self, limit: int, max_bytes: int) -> list[KafkaDelivery]:
        """Remove and return the next deliveries, at least one even beyond `max_bytes`.

        Those of lost partitions are dropped.
        """
        deliveries: list[KafkaDelivery] = []
        while self.queue and len(deliveries) < limit:
            max_bytes -= len(self.queue[0].body)
            if max_bytes < 0 and deliveries:
                break
            delivery = self.queue.popleft()
            if delivery.owned_partition.is_live:
                deliveries.append(delivery)
        return deliveries

    def fit_into_budget(self, deliveries: list[KafkaDelivery], max_bytes: int) -> list[KafkaDelivery]:
        """Return the deliveries that fit into the byte budget, and keep the others for the next fetch. Usually only
        some bodies are measured, to see whether the budget could matter."""
        if not deliveries:
            return deliveries
        # If the budget holds four full polls of average bodies, only every eighth body is measured.
        seems_ample = max_bytes > 4 * self._average_bytes * MAX_RECORDS_PER_POLL > 0
        sizes = [len(delivery.body) for delivery in ((*deliveries[::8], deliveries[-1]) if seems_ample else deliveries)]
        # The average rises at once, and falls by at most a tenth per poll.
        self._average_bytes = max(self._average_bytes * 0.9, sum(sizes) / len(sizes), 1.0)
        if seems_ample:
            if max_bytes > 4 * self._average_bytes * MAX_RECORDS_PER_POLL:
                return deliveries
            sizes = [len(delivery.body) for delivery in deliveries]  # the sample shows larger bodies, so measure all
        if sum(sizes) <= max_bytes:
            return deliveries
        fitting = 0
        while fitting < len(sizes) and (max_bytes := max_bytes - sizes[fitting]) >= 0:
            fitting += 1
        fitting = max(fitting, 1)  # a body beyond the budget must still be delivered
        self.queue.extend(deliveries[fitting:])
        return deliveries[:fitting]
