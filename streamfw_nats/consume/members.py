"""The processes of a group, and the lock that lets one of them read an ordered group.

No clocks are compared. A key has expired when this process has seen the same revision for the key's whole term. Its
owner counts that term from before the write, so the owner has given up by then.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from typing import Final

from streamfw_nats.errors import Full
from streamfw_nats.group import Entry, Group, Member, Write

_LOCK: Final = "lock"
_NO_ROOM: Final = (
    "an ordered group needs room for its lock: raise the storage limit of the server or the account, or delete messages"
)


class Members:
    """One process's view. Each method raises `BrokerError`.

    `me` is this process. `others` are the living ones at the last `look`. `has_lock`: it is this process's turn.
    """

    def __init__(self, group: Group, term: float, ordered: bool) -> None:
        self._group = group
        self.me = Member(secrets.token_hex(8), term, ordered)
        self.others: list[Member] = []
        self.other_sweeps = False
        self._key = f"member.{self.me.name}"
        self._seen: dict[str, tuple[int, float]] = {}  # the revision of each key, and since when it is known
        self._lock_revision = 0
        self._locking = asyncio.Lock()

    @property
    def has_lock(self) -> bool:
        """Whether this process may read an ordered group."""
        return self._lock_revision > 0

    async def renew(self, timeout: float | None = None) -> bool:
        """Give a sign of life. Return False if another process has taken the lock."""
        async with self._locking:
            await self._group.write_if_room([Write(self._key, self.me)], timeout)
            if not self.has_lock or await self._write_lock(self._lock_revision, timeout):
                return True
            entry = (await self._group.read([_LOCK], Member, timeout)).get(_LOCK)  # an answer may have been lost
            return entry is not None and entry.value == self.me and await self._write_lock(entry.revision, timeout)

    async def _write_lock(self, expected: int, timeout: float | None = None) -> bool:
        try:
            (revision,) = await self._group.write([Write(_LOCK, self.me, expected)], timeout)
        except Full as error:
            raise Full(f"{error}; {_NO_ROOM}") from None
        self._lock_revision = revision or self._lock_revision
        return revision > 0

    async def take_lock(self, timeout: float) -> bool:
        """Take the lock if it is free or has expired. Return whether this process has it."""
        entry = (await self._group.read([_LOCK], Member)).get(_LOCK)
        if entry is None and _LOCK in self._seen:  # it was deleted, and its owner may not have noticed yet
            entry = Entry(Member("unknown", self.me.term), 0, 0.0)
        if entry is not None and entry.value.name not in ("", self.me.name) and not self._has_expired(_LOCK, entry):
            return False
        await self.look()
        if not all(other.ordered for other in self.others):  # they have messages, in a deploy that adds the order
            return False
        async with self._locking:
            return await self._write_lock(entry.revision if entry else 0, timeout)

    def lapse(self) -> None:
        """Give the lock up after an outage. The others may have had the same outage, so their terms begin again."""
        self._lock_revision = 0
        self._restart_terms()

    def _restart_terms(self) -> None:
        self._seen = {key: seen for key, seen in self._seen.items() if key == _LOCK}

    async def look(self) -> list[Member]:
        """Update `others`. Remove the members that have died, and return them."""
        keys = [key for key in await self._group.keys("member.*") if key != self._key]
        entries = await self._group.read(keys, Member)
        if self._group.may_lack_keys:
            self._restart_terms()
        dead = {key: entry.value for key, entry in entries.items() if self._has_expired(key, entry)}
        await self._group.delete(dead)
        self.others = [entry.value for key, entry in entries.items() if key not in dead]
        self.other_sweeps = any(other.sweeping for other in self.others)
        self._seen = {key: seen for key, seen in self._seen.items() if key == _LOCK or key in entries}
        return list(dead.values())

    def _has_expired(self, key: str, entry: Entry[Member]) -> bool:
        revision, since = self._seen.get(key, (0, 0.0))
        if revision != entry.revision:
            self._seen[key] = entry.revision, time.monotonic()
            return False
        return time.monotonic() - since >= entry.value.term

    async def leave(self) -> None:
        """Free the lock, and leave the group. On a full server, the lock expires instead."""
        lock = (await self._group.read([_LOCK], Member)).get(_LOCK) if self.me.ordered else None
        writes = [Write("left", self.me)]
        if lock is not None and lock.value == self.me:
            writes.append(Write(_LOCK, Member(), lock.revision))
        await self._group.write_if_room(writes)
        await self._group.delete([self._key])
