"""The store of SQS queues. All I/O raises `BrokerError`. Times are seconds since 1970 on the store's clock."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Final, Literal, Protocol

import msgspec

from streamfw.contracts.optional import Contract
from streamfw.features.shared.reader import Reader
from streamfw.message import Outgoing

from .budget import Budget

GROUP: Final = "sqs"
RETENTION: Final = 345_600  # seconds, for a new log


class Move(msgspec.Struct):
    """A task that moves dead letters. The server `owner` last worked on it at `touched`."""

    handle: str
    destination: str | None
    rate: int | None
    total: int
    started: float
    status: Literal["RUNNING", "COMPLETED", "CANCELLING", "CANCELLED", "FAILED"] = "RUNNING"
    moved: int = 0
    failure: str | None = None
    owner: str = ""
    touched: float = 0.0


class Definition(msgspec.Struct):
    """The stored form of a queue. `secret` signs its receipts, and differs for a queue that is created again."""

    secret: bytes
    attributes: dict[str, str]
    tags: dict[str, str]
    modified: float = 0.0
    purged: float = 0.0
    moves: list[Move] = []  # the newest first

    @property
    def fifo(self) -> bool:
        """True for a FIFO queue."""
        return "FifoQueue" in self.attributes

    @property
    def redrive(self) -> tuple[str | None, int | None]:
        """The name of the dead-letter queue, and the number of receives before a message goes there."""
        if "RedrivePolicy" not in self.attributes:
            return None, None
        policy = msgspec.json.decode(self.attributes["RedrivePolicy"])
        return policy["deadLetterTargetArn"].rpartition(":")[2], policy["maxReceiveCount"]

    @property
    def moving(self) -> bool:
        """True while the newest task has not ended."""
        return bool(self.moves) and self.moves[0].status in ("RUNNING", "CANCELLING")


class Sent(Protocol):
    """A stored message, or the first one with its token. `sequence` is its time in microseconds."""

    message_id: str
    sequence: int


class StoredQueue(ABC):
    """A queue as it was at `now`. `keep`: the retention of its log in seconds. Methods may raise `Removed`."""

    name: str
    definition: Definition
    created: float
    keep: float
    now: float

    @abstractmethod
    async def save(self, keep: int | None = None) -> bool:
        """Store `definition` and a new retention. A FIFO queue's new delay also applies to the messages that wait for
        its old one. Return False and change nothing if the queue has changed since it was read."""

    @abstractmethod
    async def append(self, messages: Sequence[Outgoing], tokens: Sequence[str | None] = ()) -> Sequence[Sent]:
        """Store messages durably and in order, except those whose token was used in the last five minutes."""

    @abstractmethod
    async def open(self, budget: Budget | None = None) -> Reader:
        """Join the group of the queue. A task that reads large messages takes a share of `budget`."""

    @abstractmethod
    async def trim(self) -> None:
        """Apply the retention."""

    @abstractmethod
    async def purge(self) -> None:
        """Forget the tokens. Delete the messages of the log, unless it has other groups."""

    @abstractmethod
    async def delete(self) -> None:
        """Delete the queue and its group. The log stays if it has other groups."""


class Catalog(ABC):
    """The queues of a store."""

    @abstractmethod
    async def get(self, name: str) -> StoredQueue | None:
        """Read a queue."""

    @abstractmethod
    async def create(self, name: str, definition: Definition, keep: int | None, cooldown: float) -> None:
        """Create a queue, unless it exists or was deleted in the last `cooldown` seconds. Without `keep`, a log that
        exists keeps its retention."""

    @abstractmethod
    async def names(
        self,
        prefix: str = "",
        after: str = "",
        limit: int | None = None,
        *,
        dead_letter: str | None = None,
        moving: bool = False,
    ) -> list[str]:
        """List queues in order: all, those with this dead-letter queue, or those with an unfinished task."""


class SqsStore(Contract):
    """For a connection that stores SQS queues."""

    @abstractmethod
    async def sqs_catalog(self) -> Catalog:
        """Check or create the tables, and return the queues."""
