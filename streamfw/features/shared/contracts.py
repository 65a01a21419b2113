"""The two things that a back end can give a shared reader: a log and a journal. All I/O raises `BrokerError`."""

from __future__ import annotations

import json
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import msgspec

from streamfw.broker import Position, Subscription
from streamfw.brokerkit.leases.rows import Claim, LeasedDelivery
from streamfw.contracts.optional import Contract
from streamfw.errors import ArgumentError, BrokerRefused, BrokerUnavailable
from streamfw.message import ORIGIN_OFFSET, ORIGIN_PARTITION, Headers, Message

from .requests import OFFSET_BITS, OFFSET_MASK, Scan

ONLY_FOR: Final = "streamfw-only-for"
"""Header of a dead letter with its log and group. When it is requeued, the other groups of that log pass over it."""
WHERE_FORGOTTEN: Final = "the place at which it was forgotten"


def only_for(name: str, group: str) -> str:
    """Return the value of `ONLY_FOR`."""
    return json.dumps([name, group])


def is_for(record: Message, group: str) -> bool:
    """Return False for a requeued dead letter of another group. Removes the header that says so."""
    with suppress(ArgumentError):  # the runtime reports unreadable headers
        label = record.headers.raw(ONLY_FOR) or b""
        if label.startswith(f"[{json.dumps(record.name)}, ".encode()):
            record.raw_headers = Headers.of(tuple(pair for pair in record.headers.pairs if pair[0] != ONLY_FOR))
            return label == only_for(record.name, group).encode()
    return True


class Progress(NamedTuple):
    """The finished messages of a partition: all before `first`, and those after it whose digit is 0."""

    first: int
    digits: str = ""


class Removed(BrokerRefused):
    """The log or the group does not exist any more."""


class Unreadable(BrokerUnavailable):
    """One `partition` cannot be read, and others may. The next survey has the reason as its `problem`."""

    partition: int


class SharedDelivery(LeasedDelivery, gc=False, kw_only=True):
    """A record of a log. `id` is its address. `may_ask` must also be set if it may have the header `ONLY_FOR`.

    `first_claimed`: seconds since 1970.
    """

    id: int
    priority: int = 0
    first_claimed: float = 0.0
    reader: str = ""

    @property
    def partition(self) -> int:
        """The number of its partition."""
        return self.id >> OFFSET_BITS

    @property
    def offset(self) -> int:
        """Its place in the partition."""
        return self.id & OFFSET_MASK

    @property
    def receipt(self) -> tuple[int, int]:
        """The claim's number and the address. Any reader of the group accepts it."""
        return self.claim.token, self.id

    def origin_headers(self) -> Mapping[str, str]:
        return {ORIGIN_PARTITION: str(self.partition), ORIGIN_OFFSET: str(self.offset), ONLY_FOR: self.reader}


class Survey(msgspec.Struct):
    """A look at a log.

    - `bounds`: the first address and the end of each partition.
    - `scans`: the next records of the partitions that have some.
    - `due`: seconds until the log grows without a notification.
    - `restart`: a new epoch and addresses to continue at, for a new group or a log that has lost records.
    - `problem`: a reason to fail health, although other partitions can be read.
    """

    bounds: list[tuple[int, int]]
    scans: list[Scan] = []
    due: float | None = None
    restart: tuple[str, list[int]] | None = None
    paused: bool = False
    problem: str = ""


class ReadableLog(ABC):
    """A log, opened for one reader. `identity` names it among the journals of a store. `epoch` tells it from
    earlier logs of that identity."""

    name: str
    identity: str
    epoch: str = ""
    start: Position = "earliest"
    """Where a new group begins."""
    outlives_store: bool = False
    """True if a restore of the journal's store does not affect the log."""
    window: float = math.inf
    """For a log with expensive single reads: the number of records that it can cache."""

    @abstractmethod
    def watch(self, grown: Callable[[], None]) -> None:
        """Call `grown` when there may be new records, until `close`. It is only a hint."""

    @abstractmethod
    async def survey(self, positions: Mapping[int, int], epoch: str, most: int) -> Survey:
        """Scan about `most` records from these addresses on, by partition. Other partitions are scanned from their
        start. `epoch` is that of the last restart. With 0 records, nothing is written."""

    @abstractmethod
    async def rescan(self, first: int, end: int) -> Scan:
        """Scan a range of one partition again. The result may end earlier, and begins later if records were dropped."""

    @abstractmethod
    async def read(self, addresses: Sequence[int], claim: Claim, max_bytes: int) -> Sequence[SharedDelivery | None]:
        """Return the records in this order, as far as they fit, and at least one. None: that record is gone."""

    @abstractmethod
    async def locate(self, to: Position) -> list[int]:
        """Return the addresses of a position. Raises `ValueError` if the log has no such partition."""

    def has_epoch(self, epoch: str) -> bool:
        """Return whether the addresses of a journal with this epoch belong to this log."""
        return epoch == self.epoch

    async def stored_after(self, moment: float) -> list[int]:
        """Return the first address of each partition that was stored after a time of the journal's clock, or its end.
        Nothing if the log has another clock."""
        return []

    async def positions_of(self, group: str, at: int) -> dict[str, Collection[Progress]]:
        """Return the positions that the broker has for a group, unless a journal of the time `at` includes them. The
        keys describe them. Raises `BrokerRefused` if a journal cannot continue there."""
        return {}

    async def report(  # noqa: B027 - for a broker that does not see the journals
        self, group: str, progress: Callable[[], Mapping[int, Progress]], at: int, readers: int, seconds: float
    ) -> None:
        """Tell the broker a group's progress `at` a time of its journal, and its `readers` for the next `seconds`."""

    def cache_for(self, unfinished: Callable[[], set[int]]) -> None:  # noqa: B027 - most logs have no cache
        """Take a function that returns the addresses that may still be read."""

    def forget(self) -> None:  # noqa: B027 - most logs have no cache
        """Drop cached records, because the group was moved and the log may be another one."""

    async def pending(self) -> tuple[int, int, float]:
        """Count the ready and the delayed messages that have no address yet. Also return the age of the oldest."""
        return 0, 0, 0.0

    @abstractmethod
    async def close(self) -> None:
        """Free everything. Never raises."""


class Tail(msgspec.Struct):
    """Consecutive rows of a journal with their times, and the store's time. All are microseconds since 1970."""

    times: Sequence[int]
    rows: Sequence[bytes]
    now: int


class Journal(ABC):
    """The numbered rows of one group, opened for one reader.

    A replica names its last row by number (`seen`) and time (`stamp`). If that row was deleted after a snapshot, or
    lost in a crash of the store, the answer is None and nothing is written. `poll`: seconds between two idle looks.
    """

    poll: float

    @abstractmethod
    def watch(self, changed: Callable[[], None]) -> None:
        """Call `changed` after a `notify` of any process, until `close`. It is only a hint."""

    @abstractmethod
    def notify(self) -> None:
        """Tell idle readers that they may get messages."""

    @abstractmethod
    async def snapshots(self) -> Sequence[tuple[int, int, bytes]]:
        """Return number, time and data of the last two snapshots, the newest first. That of a new group is empty.
        Raises `Removed`."""

    @abstractmethod
    async def exchange(self, seen: int, stamp: int, row: bytes | None) -> Tail | None:
        """Append a row durably, and return the unseen ones up to it. Without a row, return all unseen ones."""

    @abstractmethod
    async def save(self, seen: int, stamp: int, snapshot: bytes) -> None:
        """Store the state after a row, and delete the rows before the previous snapshot."""

    async def attend(self, reader: int, seconds: float) -> int:
        """Count a subscriber as present for so long. Return how many are."""
        return 0

    async def attendance(self) -> tuple[int | None, float | None]:
        """Return the number of present subscribers, and the seconds since the last one left. None: unknown."""
        return None, None

    @abstractmethod
    def close(self) -> None:
        """Stop watching."""


class Logs(Contract):
    """For a connection with logs."""

    @abstractmethod
    async def open_log(self, log: object, subscription: Subscription | None = None) -> ReadableLog:
        """Open the log that one of this broker's source objects names. With a subscription, create what it needs."""


class JournalStore(Contract):
    """For a connection that stores journals."""

    @abstractmethod
    async def open_journal(self, identity: str, group: str, create: bool = True) -> Journal:
        """Open the journal of a group on a log. Without `create`, raises `Removed` if there is none."""

    @abstractmethod
    async def drop_journal(self, identity: str, group: str) -> None:
        """Delete a journal if it exists. Its readers get `Removed`."""
