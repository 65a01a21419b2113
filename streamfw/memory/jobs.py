"""The records of jobs, in memory."""

from __future__ import annotations

import math
import time
from bisect import bisect_left, insort
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import TypeAlias

from msgspec.structs import replace

from streamfw.contracts.store.jobs import OPEN, JobState, Position, Record, Records
from streamfw.contracts.store.transactions import UnitOfWork
from streamfw.util.task_names import index_key, is_task_queue

_Filter: TypeAlias = tuple[str | None, JobState | None]


def _filters(record: Record) -> Sequence[_Filter]:
    """Return the names and states under which a record is listed."""
    by_state: list[_Filter] = [(None, record.state), (record.name, record.state)]
    if record.is_job:
        return [(None, None), (record.name, None), *by_state]
    return by_state if record.state == "running" else []


class JobTable:
    """Records by key, and the keys of each tag: all of them, and the open ones. `keep` runs from `changed`.
    `claimed`: the tags of keys that are not committed yet, on which concurrent transactions agree."""

    def __init__(self) -> None:
        self.rows: dict[str, Record] = {}
        self.tagged: dict[str, dict[str, None]] = {}
        self.open: dict[str, dict[str, None]] = {}
        self.claimed: dict[str, str] = {}
        self.epoch = time.time() - time.monotonic()
        self._lists: dict[_Filter, list[Position]] | None = None

    def positions(self, name: str | None, state: JobState | None) -> Sequence[Position]:
        """Return the sorted positions of a list. The lists cost nothing before the first call."""
        if self._lists is None:
            self._lists = defaultdict(list)
            for record in sorted(self.rows.values(), key=lambda one: one.position):
                for listed in _filters(record):
                    self._lists[listed].append(record.position)
        return self._lists.get((name, state), ())

    def store(self, record: Record) -> None:
        """Store a record, in the place of one with its key."""
        self.remove(record.key)
        self.rows[record.key] = record
        self.claimed.pop(record.key, None)
        if self._lists is not None:
            for listed in _filters(record):
                insort(self._lists[listed], record.position)
        if record.tag is not None:
            self.tagged.setdefault(record.tag, {})[record.key] = None
            if record.state in OPEN:
                self.open.setdefault(record.tag, {})[record.key] = None

    def remove(self, key: str) -> None:
        """Remove a record, if there is one."""
        if (old := self.rows.pop(key, None)) is None:
            return
        if self._lists is not None:
            for listed in _filters(old):
                del self._lists[listed][bisect_left(self._lists[listed], old.position)]
        if old.tag is not None:
            for index in (self.tagged, self.open):
                index.get(old.tag, {}).pop(key, None)
                if not index.get(old.tag):
                    index.pop(old.tag, None)


class MemoryRecords(Records):
    """See `Records`. In a transaction, a write is answered at once, and made at the commit."""

    read_ahead = 0.0
    seals = True

    def __init__(self, table: JobTable, clock: Callable[[], float], unit: UnitOfWork | None) -> None:
        self._table = table
        self._rows = table.rows
        self._clock = clock
        self._unit = unit

    def detailed(self) -> Records:
        return self

    def _now(self) -> float:
        return self._table.epoch + self._clock()

    async def now(self) -> float:
        return self._now()

    async def _write(self, change: Callable[[Record], None], records: Sequence[Record]) -> None:
        for record in records:
            if self._unit is None:
                change(record)
            else:
                await self._unit._keep(partial(change, record))

    def _add(self, new: Record) -> None:
        if (old := self._rows.get(new.key)) is None:
            self._put(new)
        elif new.keep is None and old.tag is None:  # a member that was handled while its commit waited for room
            self._table.store(replace(old, tag=new.tag, keep=None))

    def _put(self, new: Record) -> None:
        now = self._now()
        if (old := self._rows.get(new.key)) is None:
            self._table.store(replace(new, created=now, changed=now))
        elif new.replaces(old):
            keep = None if old.keep is None else new.keep
            self._table.store(replace(new.over(old), tag=old.tag, keep=keep, created=old.created, changed=now))

    async def add(self, records: Sequence[Record]) -> Collection[str]:
        new = [one for one in records if one.key not in self._rows]
        await self._write(self._add, new)
        return [one.key for one in new]

    async def claim(self, record: Record) -> tuple[str, bool]:
        if (old := self._rows.get(record.key)) is not None:
            return old.tag or "", False
        tag = self._table.claimed.setdefault(record.key, record.tag or "")
        await self.add([replace(record, tag=tag)])
        return tag, True

    async def put(self, records: Sequence[Record]) -> Mapping[str, str | None]:
        allowed = [one for one in records if one.key not in self._rows or one.replaces(self._rows[one.key])]
        await self._write(self._put, allowed)
        return {one.key: self._rows.get(one.key, one).tag for one in allowed}

    async def cancel(self, key: str, but: str | None = None) -> bool:
        keys = [one for one in (key, *self._table.open.get(key, ())) if one != but and one in self._rows]
        found = sorted((self._rows[one] for one in keys if self._rows[one].state in OPEN), key=lambda one: one.created)
        until = self._rows[but].created if but in self._rows else math.inf
        found = [one for one in found if one.created <= until]
        await self._write(
            self._put, [replace(one, state="cancelled") for one in (found if but is None else found[-1:])]
        )
        return bool(found)

    async def cancel_one(self, key: str, name: str) -> None:
        if (old := self._rows.get(key)) is not None and old.name == name and old.state in OPEN:
            await self._write(self._put, [replace(old, state="cancelled")])

    async def close(self, key: str, keep: float, keep_cancelled: float) -> bool:
        if (old := self._rows.get(key)) is None or old.keep is not None:
            return False
        now = self._now()
        state = old.state if old.state == "cancelled" else "done"
        closed = [replace(old, state=state, tag=None, keep=keep, changed=now)]
        await self._write(self._table.store, [*closed, *self._released(self._members(key), keep, keep_cancelled)])
        return True

    def _members(self, key: str) -> list[Record]:
        return [self._rows[one] for one in self._table.tagged.get(key, ())]

    def _released(self, records: Sequence[Record], keep: float, keep_cancelled: float) -> list[Record]:
        now = self._now()
        released = []
        for one in records:
            expects_message = one.state == "cancelled" and one.value is None
            released.append(replace(one, keep=now - one.changed + (keep_cancelled if expects_message else keep)))
        return released

    async def seal(self, record: Record, state: JobState) -> bool:
        if (old := self._rows.get(record.key)) is None or old.keep is not None or old.state != state:
            return False
        await self._write(self._table.store, [replace(record, created=old.created, changed=self._now())])
        return True

    async def release(self, key: str, final: str, keep: float, keep_cancelled: float) -> None:
        if (old := self._rows.get(final)) is not None and old.keep is None:
            members = self._released([replace(old, tag=None), *self._members(key)], keep, keep_cancelled)
            await self._write(self._table.store, [*members, *self._released([self._rows[key]], keep, keep)])

    async def read(self, keys: Sequence[str]) -> Sequence[Record]:
        return [replace(one, age=self._now() - one.changed) for one in map(self._rows.get, keys) if one is not None]

    async def tagged(self, tag: str) -> Mapping[str, JobState]:
        return {key: self._rows[key].state for key in self._table.tagged.get(tag, ())}

    async def newest(self, name: str | None, state: JobState | None, before: Position, limit: int) -> Sequence[Record]:
        positions = self._table.positions(name, state)
        end = bisect_left(positions, before)
        return await self.read([key for _, key in reversed(positions[max(0, end - limit) : end])])

    def _tasks(self) -> list[tuple[bytes, Record]]:
        """Tasks are in memory only under tests, so they have no index."""
        tasks = [one for one in self._rows.values() if is_task_queue(one.name)]
        return [(key, one) for one in tasks if (key := index_key(one.input or b"")) is not None]

    async def task_positions(self, task: bytes, state: JobState, before: Position, limit: int) -> Sequence[Position]:
        found = [one.position for key, one in self._tasks() if (key, one.state) == (task, state)]
        return sorted((one for one in found if one < before), reverse=True)[:limit]

    async def next_task(self, after: bytes) -> str | None:
        later = [(key, one.key) for key, one in self._tasks() if key > after]
        return min(later)[1] if later else None

    async def complete(self, keys: Sequence[str]) -> Sequence[str]:
        held = [one.key for one in map(self._rows.get, keys) if one is not None and one.keep is None]
        return [key for key in held if key not in self._table.open]

    async def prune(self, limit: int) -> int:
        now = self._now()
        old = [one.key for one in self._rows.values() if one.keep is not None and one.changed + one.keep < now][:limit]
        for key in old:
            self._table.remove(key)
        return len(old)
