"""The contract of a store for journals, in which the readers of a shared log agree on who has which message.

A journal is a sequence of numbered rows. Each reader keeps a copy of its group's state, and applies the rows to that
copy. A *snapshot* is that state after some row.

All I/O raises `BrokerError`. Its subclass `Removed` is in `streamfw.contracts.logs`.

A shared log is a log such as a Kafka topic whose single messages are claimed by the workers of many processes
(`Shared`). Each process has a *reader*. A reader appends its claims and settlements as rows. All readers apply the same
rows in the same order, so they reach the same state.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence

import msgspec

from streamfw.contracts.optional import Contract

__all__ = ["Journal", "JournalStore", "Tail"]


class Tail(msgspec.Struct):
    """Consecutive rows of a journal, the time of each row, and the store's current time (`now`). Times are
    microseconds since 1970."""

    times: Sequence[int]
    rows: Sequence[bytes]
    now: int


class Journal(ABC):
    """The numbered rows of one group, opened for one reader.

    A reader names the last row that it has applied by its number (`seen`) and its time (`stamp`). That row may have
    been deleted after a snapshot, or lost in a crash of the store. `exchange` and `save` then write nothing and return
    None.

    `poll` is the number of seconds that an idle reader waits before it polls for new rows again.
    """

    poll: float

    def serve(self, term: float) -> None:  # noqa: B027 - optional
        """Tell the journal that the reader's leases last `term` seconds.

        `exchange` renews them, so it must not hang for that long.
        """

    @abstractmethod
    def watch(self, changed: Callable[[], None]) -> None:
        """Call `changed` after a `notify` of any process, until `close`. A call is only a hint."""

    @abstractmethod
    def notify(self) -> None:
        """Notify idle readers that they may get messages."""

    @abstractmethod
    async def snapshots(self) -> Sequence[tuple[int, int, bytes]]:
        """Return the row number, the time and the data of the last two snapshots, the newest first. The snapshot of a
        new group is empty. Raises `Removed`."""

    @abstractmethod
    async def exchange(self, seen: int, stamp: int, row: bytes | None) -> Tail | None:
        """Append `row` durably, and return the rows after `seen` up to the new one. If `row` is None, return all rows
        after `seen`."""

    @abstractmethod
    async def save(self, seen: int, stamp: int, snapshot: bytes) -> None:
        """Store `snapshot` as the state after the row `seen`, and delete the rows before the previous snapshot."""

    async def attend(self, reader: int, seconds: float) -> int:
        """Count `reader` as present for the next `seconds`. Return the number of subscribers that are present."""
        return 0

    async def attendance(self) -> tuple[int | None, float | None]:
        """Return the number of present subscribers, and the seconds since the last one left. Each value is None if the
        store does not know it."""
        return None, None

    @abstractmethod
    def close(self) -> None:
        """Stop watching."""


class JournalStore(Contract):
    """For a connection that stores journals."""

    @abstractmethod
    async def open_journal(self, identity: str, group: str, create: bool = True) -> Journal:
        """Open the journal of a group on a log. Without `create`, raises `Removed` if there is none."""

    @abstractmethod
    async def drop_journal(self, identity: str, group: str) -> None:
        """Delete a journal if it exists. The next call of each of its readers raises `Removed`."""
