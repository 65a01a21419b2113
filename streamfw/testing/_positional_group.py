"""Consumer groups of the positional broker: the owners of partitions."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Generic, Protocol, TypeVar


class Member(Protocol):
    """A source in a group."""

    def take_on(self, partition: int, start: int) -> None:
        """Begin to read `partition` at the position `start`."""

    async def give_up(self, partitions: Iterable[int], drain: float, abrupt: bool) -> None:
        """Stop reading those of `partitions` that this member owns. Unless the change is `abrupt`, running handlers get
        `drain` seconds to finish, and the member commits its positions."""


M = TypeVar("M", bound=Member)


class Group(Generic[M]):
    """A consumer group of one topic, with the owner and committed position of each partition."""

    def __init__(self, partitions: int, drain: float) -> None:
        self.members: list[M] = []
        self.owner: dict[int, M] = {}
        self.committed: dict[int, int] = {}
        self._partitions = partitions
        self._drain = drain
        self._lock = asyncio.Lock()

    async def rebalance(self, *, rotate: bool = False, abrupt: bool = False) -> None:
        """Distribute the partitions evenly, and move as few as possible.

        All former owners give up their partitions before the new ones take them, so no partition has two owners.
        """
        async with self._lock:
            wanted = self._spread(rotate)
            moving = [p for p, owner in self.owner.items() if rotate or wanted.get(p) is not owner]
            losers = {self.owner[p] for p in moving}
            await asyncio.gather(*(m.give_up(moving, 0.0 if abrupt else self._drain, abrupt) for m in losers))
            for partition in moving:
                self.owner.pop(partition, None)  # a member that closed meanwhile has removed its own
            # A member may have left while the others drained. Then another rebalance follows.
            for partition, member in wanted.items():
                if partition not in self.owner and member in self.members:
                    self.owner[partition] = member
                    member.take_on(partition, self.committed.get(partition, 0))

    def _spread(self, rotate: bool) -> dict[int, M]:
        """Return the new owners. Members differ by one partition at most, with as few moves as possible."""
        if not self.members:
            return {}
        if rotate:
            count = len(self.members)
            place = {m: i for i, m in enumerate(self.members)}
            return {
                p: self.members[(place[self.owner[p]] + 1 if p in self.owner else p) % count]
                for p in range(self._partitions)
            }
        each, more = divmod(self._partitions, len(self.members))
        room = {m: each + (i < more) for i, m in enumerate(self.members)}
        wanted: dict[int, M] = {}
        for partition, owner in self.owner.items():
            if room.get(owner, 0) > 0:
                room[owner] -= 1
                wanted[partition] = owner
        free = [m for m, places in room.items() for _ in range(places)]
        wanted.update(zip((p for p in range(self._partitions) if p not in wanted), free, strict=True))
        return wanted
