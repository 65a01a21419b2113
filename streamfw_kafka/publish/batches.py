"""The state of publishing: calls that wait, batches, and the topics and partitions they go to."""

from __future__ import annotations

import asyncio
import random
from collections import deque
from typing import Any, Final, NamedTuple, TypeAlias

from streamfw.errors import BrokerError, PublishError
from streamfw.message import Outgoing
from streamfw_kafka.admin.cluster import Leaders

BATCH_BYTES: Final = 128 * 1024
"""The size of a batch with several records. Measured: with 16 KiB a call of 1,000 messages costs a fifth more, and more
than 128 KiB gains nothing."""
_LAST_EPOCH: Final = 2**15 - 1
_OPEN: Final = 1.0  # seconds; a record that joins later would have less than its full time


class PublishCall:
    """One call of publish. `done` is set when each of its messages has an answer."""

    __slots__ = ("done", "errors", "left")

    def __init__(self, count: int) -> None:
        self.left = count
        self.errors: dict[int, PublishError] | None = None
        self.done: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def answer(self, index: int, error: PublishError) -> None:
        """Set the error of one message."""
        if self.errors is None:
            self.errors = {}
        self.errors[index] = error
        self.count()

    def count(self) -> None:
        """Count one answered message."""
        self.left -= 1
        if not self.left and not self.done.done():
            self.done.set_result(None)


Entry: TypeAlias = "tuple[PublishCall, int, Outgoing]"


class ProducerIdentity(NamedTuple):
    """The producer id and epoch that the server gave us."""

    number: int
    epoch: int

    def next_epoch(self) -> ProducerIdentity | None:
        """Return the next epoch of this id, or None after the last one. The server accepts it without a request."""
        return ProducerIdentity(self.number, self.epoch + 1) if self.epoch < _LAST_EPOCH else None


class Batch:
    """Records for one partition. `data` is built once, when the sequence number is known."""

    __slots__ = ("builder", "data", "deadline", "entries", "identity", "maybe_stored", "sequence", "until")

    def __init__(self, builder: Any, now: float, deadline: float) -> None:
        self.builder = builder
        self.entries: list[Entry] = []
        self.until = now + _OPEN
        self.deadline = deadline
        self.data: bytearray | None = None
        self.identity: ProducerIdentity | None = None
        self.sequence = 0
        self.maybe_stored = False


class SendQueue:
    """The batches that wait for one partition.

    - `active`: whether it is scheduled, being sent or paused.
    - `pause`: seconds to wait after a failure (0: none), and `error_before` that failure.
    """

    __slots__ = ("active", "batches", "error_before", "identity", "partition", "pause", "sequence", "target")

    def __init__(self, target: TargetTopic, partition: int) -> None:
        self.target = target
        self.partition = partition
        self.batches: deque[Batch] = deque()
        self.active = False
        self.identity: ProducerIdentity | None = None
        self.sequence = 0
        self.pause = 0.0
        self.error_before: BrokerError | None = None


class TargetTopic:
    """A topic that we publish to.

    - `sticky`: the partition that gets records without a key at the moment.
    - `limit`: the largest size of a batch, in bytes.
    - `missing_since`: when the servers first said that the topic does not exist (None: it does).
    - `deleted`: it does not exist any more.
    """

    __slots__ = ("deleted", "found_at", "leaders", "limit", "missing_since", "name", "queues", "sticky")

    def __init__(self, name: str, leaders: Leaders, now: float) -> None:
        self.name = name
        self.leaders = leaders
        self.found_at = now
        self.queues = [SendQueue(self, partition) for partition in range(len(leaders))]
        self.sticky = random.randrange(len(leaders))
        self.limit = BATCH_BYTES
        self.deleted = False
        self.missing_since: float | None = None

    def update(self, leaders: Leaders) -> None:
        """Take over new leaders and new partitions."""
        self.leaders = leaders
        self.missing_since = None
        self.queues += [SendQueue(self, partition) for partition in range(len(self.queues), len(leaders))]
        if self.sticky >= len(leaders):  # the topic was recreated with fewer partitions
            self.next_partition()

    def leader(self, partition: int) -> int:
        """Return the number of the node that leads a partition, or -1."""
        return self.leaders[partition] if partition < len(self.leaders) else -1

    def next_partition(self) -> None:
        """Send records without a key to the next partition that works."""
        count = len(self.leaders)
        order = [(self.sticky + step) % count for step in range(1, count + 1)]
        led = [partition for partition in order if self.leaders[partition] >= 0]
        healthy = [partition for partition in led if not self.queues[partition].pause]
        self.sticky = (healthy or led or order)[0]
