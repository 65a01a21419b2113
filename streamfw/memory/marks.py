"""Marks of handled messages, in memory."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from itertools import islice

import msgspec

from streamfw.broker import UnitOfWork
from streamfw.contracts.store.marks import MarkId, Marks, owner_name
from streamfw.errors import BrokerRefused

from .store import Store


class Mark(msgspec.Struct):
    """When it was made, and for a claim its owner and end, by the store's clock."""

    made: float
    owner: str = ""
    until: float = 0.0
    tags: set[int] = set()
    keep: float | None = None


class MemoryMarks(Marks):
    """See `Marks`."""

    tagged = True

    def __init__(self, store: Store) -> None:
        self._clock = store.clock
        self._marks = store.marks

    async def add(self, consumer: str, ids: Sequence[str], unit: UnitOfWork | None = None) -> Collection[str]:
        new = [one for one in dict.fromkeys(ids) if not self._handled(consumer, MarkId.of(one))]
        if unit is None:
            self._mark(consumer, new)
        else:
            unit.at_commit(lambda: self._mark(consumer, new))
        return new

    def _handled(self, consumer: str, one: MarkId) -> bool:
        mark = self._marks.get((consumer, one.message_id))
        return mark is not None and one.is_covered(mark.tags)

    def _mark(self, consumer: str, ids: Sequence[str]) -> None:
        for one in map(MarkId.of, ids):
            mark = self._marks.setdefault((consumer, one.message_id), Mark(0.0))
            mark.made = self._clock()
            mark.tags.update(one.added_tags())
            if one.keep is not None:
                mark.keep = max(mark.keep or 0.0, one.keep)

    async def known(self, consumer: str, ids: Sequence[str]) -> Collection[str]:
        return {one for one in ids if self._handled(consumer, MarkId.of(one))}

    async def own(self, owner: str) -> None:
        self._marks["", owner_name(owner)] = Mark(self._clock(), owner)

    async def claim(self, consumer: str, ids: Sequence[str], owner: str, lease: float) -> Mapping[str, float]:
        now = self._clock()
        taken: dict[str, float] = {}
        name = owner_name(owner)
        if name and self._marks["", name].owner != owner:
            raise BrokerRefused(f"a newer process uses the inbox owner {name!r}")
        for one in map(MarkId.of, ids):
            mark = self._marks.setdefault((consumer, one.message_id), Mark(now))
            if self._handled(consumer, one):
                taken[one] = 0.0
            elif mark.owner != owner and mark.until > now and (not name or owner_name(mark.owner) != name):
                taken[one] = mark.until - now
            else:
                mark.owner = owner
                mark.until = now + lease
        return taken

    async def renew(self, owner: str, lease: float, claims: Collection[tuple[str, str]]) -> None:
        for claim in claims:
            mark = self._marks.get(claim)
            if mark is not None and mark.owner == owner:
                mark.until = self._clock() + lease

    async def finish(self, consumer: str, ids: Sequence[str], owner: str) -> None:
        self._mark(consumer, ids)
        await self.release(consumer, ids, owner)

    async def release(self, consumer: str, ids: Sequence[str], owner: str) -> None:
        for one in map(MarkId.of, ids):
            mark = self._marks.get((consumer, one.message_id))
            if mark is not None and mark.owner == owner:
                mark.owner = ""
                mark.until = 0.0
                if not mark.tags:
                    del self._marks[consumer, one.message_id]

    async def prune(self, age: float, limit: int) -> int:
        oldest = self._clock() - age
        return self._remove(lambda consumer, mark: mark.made < oldest, limit)

    async def expire(self, consumers: Collection[str], age: float, limit: int) -> int:
        now = self._clock()

        def over(consumer: str, mark: Mark) -> bool:
            keep = age if mark.keep is None and consumer in consumers else mark.keep
            return keep is not None and max(mark.made + keep, mark.until) < now

        return self._remove(over, limit)

    def _remove(self, over: Callable[[str, Mark], bool], limit: int) -> int:
        gone = list(islice((key for key, mark in self._marks.items() if key[0] and over(key[0], mark)), limit))
        for key in gone:
            del self._marks[key]
        return len(gone)
