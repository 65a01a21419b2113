"""Leaves the rows whose lock is taken in their table. The key of a row names its lock; see `Locks`.

Theory of operation
    A claim reads the ids and keys at the front of the queue. It chooses the rows without a key, and the first row of
    each key that has no leased row and whose permit it gets. Then it leases these rows by their ids. Only the permits
    keep two handlers apart, so locks also hold beside processes of 0.6.0, which claim every row.

    The table has no index by key. So the server looks for the end of a long *run* of waiters, and later claims jump
    there. A row can appear within a run, by a late commit or at the end of its delay. So a run is read again after
    twenty times as long as reading it has taken.

    A queue without keys is claimed as usual, without these reads. The usual claim that meets the first keys gives the
    waiters back at once.
"""

from __future__ import annotations

import math
import time
from collections import Counter, deque
from collections.abc import Collection, Sequence
from typing import Final, Generic, NamedTuple, Protocol

from streamfw.contracts.limits import Locks

from .rows import Claim, OpenRows, Row, RowId

ASK_AGAIN: Final = 0.2  # seconds between two claims while rows wait for a lock
_CALM: Final = 600.0  # seconds without a key, after which claims are the usual ones again
_PAGE: Final = 200  # rows of one read
_REST: Final = 20
_LONGEST_REST: Final = 10.0  # seconds


class Place(NamedTuple):
    """A position in the order of claims."""

    priority: int
    id: int


class Entry(NamedTuple):
    """A row that is due."""

    priority: int
    id: int
    key: str | None
    is_leased: bool


class ListedRows(Protocol[Row]):
    """The statements for a queue with locks. They raise `BrokerError`."""

    async def entries(self, after: Place | None, most: int) -> Sequence[Entry]:
        """Return the next due rows in the order of claims. None stands for the front of the queue."""

    async def end_of_run(self, after: Place, keys: Collection[str]) -> int | None:
        """Return an id up to which the next due rows of this priority have one of `keys`. It is just before the first
        other row, or else the id of a last row. None if there are no rows."""

    async def claim_ids(self, ids: Sequence[int], inline: int, claim: Claim) -> list[Row]:
        """Lease those of these rows that are still available, and return them in their order."""

    def other_priority(self) -> int | None:
        """Return a priority whose turn it is despite a more urgent backlog, if the back end gives such turns."""


class _Run(NamedTuple):
    """All rows from `start` to `end` have one of `keys`. That is trusted `until` a monotonic time."""

    start: Place
    end: Place
    keys: frozenset[str]
    until: float


class _Walk:
    """The way of one claim through the queue. `met` counts the rows of each key. `seen` also has the keys of spared
    rows."""

    def __init__(self, held: Collection[str], spared: Collection[RowId]) -> None:
        self.met = Counter(held)
        self.seen = set(held)
        self.candidates = deque[Entry]()
        self.awaited: set[str] = set()
        self.place: Place | None = None
        self.has_ended = False
        self._spared = spared

    def read(self, page: Sequence[Entry]) -> None:
        self.seen.update([entry.key for entry in page if entry.key is not None])
        self.met.update([entry.key for entry in page if entry.is_leased and entry.key is not None])
        for entry in page:
            if entry.is_leased or entry.id in self._spared:
                continue
            if entry.key is not None and entry.key in self.met:
                self.awaited.add(entry.key)
            else:
                self.candidates.append(entry)
            if entry.key is not None:
                self.met[entry.key] += 1

        self.has_ended = len(page) < _PAGE
        if page:
            self.place = Place(page[-1].priority, page[-1].id)


class Waiters(Generic[Row]):
    """Claims for one source whose keys are locks."""

    def __init__(self, table: ListedRows[Row], locks: Locks, out: OpenRows[Row]) -> None:
        self._table = table
        self._out = out
        self._runs: list[_Run] = []
        self._expected_until = math.inf  # the first claim finds out
        self._was_full = False
        self._locks = locks
        locks.are_claimed = True

    @property
    def are_expected(self) -> bool:
        """Whether the next claim has to be that of `take`."""
        return time.monotonic() < self._expected_until

    async def take(self, want: int, inline: int, claim: Claim, spared: Collection[RowId]) -> tuple[list[Row], bool]:
        """Like `Claims._take`, without the waiters and the `spared` rows."""
        walk = _Walk({row.key for row in self._out.rows.values() if row.key is not None}, spared)
        priority = self._table.other_priority() if self._was_full else None
        if priority is not None:  # even then, a lock goes to its more urgent waiter
            front = await self._table.entries(None, _PAGE)
            walk.met.update({entry.key for entry in front if entry.key is not None and entry.priority < priority})
            walk.place = Place(priority, 0)

        rows: list[Row] = []
        while not rows and (ids := await self._choose(walk, want)):  # other sessions may have taken or locked them
            rows = await self._table.claim_ids(ids, inline, claim)

        self._was_full = len(rows) == want
        self._locks.awaited = walk.awaited
        if priority is None:
            self._locks.note_front(walk.seen)
        if walk.met:
            self._expected_until = time.monotonic() + _CALM
        elif self._expected_until == math.inf:
            self._expected_until = -math.inf
        return rows, priority is not None or bool(walk.candidates) or not walk.has_ended

    async def among(self, rows: Sequence[Row]) -> list[Row]:
        """Return the waiters among the rows of a usual claim."""
        first = {row.key: row for row in reversed(rows) if row.key is not None}
        if not first:
            return []
        self._expected_until = time.monotonic() + _CALM
        granted = await self._locks.reserve(list(first))
        return [row for row in rows if row.key is not None and (row.key not in granted or first[row.key] is not row)]

    async def _choose(self, walk: _Walk, want: int) -> list[int]:
        """Return the ids of the next rows that can begin."""
        ids: list[int] = []
        while len(ids) < want and (walk.candidates or not walk.has_ended):
            if not walk.candidates:
                walk.read(await self._table.entries(await self._behind_run(walk), _PAGE))
            entries = [walk.candidates.popleft() for _ in range(min(want - len(ids), len(walk.candidates)))]
            keys = {entry.key for entry in entries if entry.key is not None}
            refused = keys - await self._locks.reserve(keys)
            walk.awaited |= refused
            ids += [entry.id for entry in entries if entry.key not in refused]
        return ids

    async def _behind_run(self, walk: _Walk) -> Place | None:
        """Return the place of the next read. Keys with a single row stay out of a run, because they soon vanish."""
        start = walk.place
        keys = frozenset(key for key, rows in walk.met.items() if rows > 1)
        if start is None or not keys:
            return start

        began = time.monotonic()
        self._runs = [run for run in self._runs if run.until > began]
        if known := [run.end for run in self._runs if run.start <= start < run.end and run.keys <= keys]:
            return max(known)

        end = max(start, Place(start.priority, await self._table.end_of_run(start, keys) or 0))
        now = time.monotonic()
        self._runs.append(_Run(start, end, keys, now + min(_REST * (now - began), _LONGEST_REST)))
        return end
