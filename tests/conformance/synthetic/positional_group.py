"""The consumer groups of `PositionalBroker`, the synthetic broker that behaves like Kafka.

A group assigns each partition of a topic to one of its members, and moves partitions when members join or leave.
"""

import asyncio
from collections.abc import Iterable
from typing import Protocol


class GroupMember(Protocol):
    """A source in a group."""

    def take_on(self, partition: int, start: int) -> None:
        """Start reading `partition` at the position `start`."""

    async def give_up(self, partitions: Iterable[int], drain: float, abrupt: bool) -> None:
        """Stop reading those of `partitions` that this member owns. Unless the change is `abrupt`, running handlers get
        `drain` seconds to finish, and the member commits its positions."""


class Group[MemberT: GroupMember]:
    """A consumer group of one topic, with the owner and committed position of each partition."""

    def __init__(self, partitions: int, drain: float) -> None:
        self.members: list[MemberT] = []
        self.owner: dict[int, MemberT] = {}  # by partition
        self.committed: dict[int, int] = {}  # the committed position, by partition
        self._partitions = partitions
        self._drain = drain
        self._lock = asyncio.Lock()

    async def rebalance(self, *, rotate: bool = False, abrupt: bool = False) -> None:
        """Distribute the partitions evenly, and move as few as possible.

        With `rotate`, every partition moves to the next member instead. With `abrupt`, no handlers are drained and
        nothing is committed. All former owners give up their partitions before the new ones take them, so no partition
        has two owners.
        """
        async with self._lock:
            new_owners = self._assign_partitions(rotate)
            moving = [
                partition for partition, owner in self.owner.items() if rotate or new_owners.get(partition) is not owner
            ]
            former_owners = {self.owner[partition] for partition in moving}
            await asyncio.gather(
                *(member.give_up(moving, 0.0 if abrupt else self._drain, abrupt) for member in former_owners)
            )
            for partition in moving:
                self.owner.pop(partition, None)  # a member that closed meanwhile has removed its own
            # A member may have left while the others drained. Then another rebalance follows.
            for partition, member in new_owners.items():
                if partition not in self.owner and member in self.members:
                    self.owner[partition] = member
                    member.take_on(partition, self.committed.get(partition, 0))

    def _assign_partitions(self, rotate: bool) -> dict[int, MemberT]:
        """Return the new owner of each partition.

        Members differ by one partition at most, with as few moves as possible.
        """
        if not self.members:
            return {}
        if rotate:
            # Each partition goes to the member after its present owner. A partition without an owner goes by its
            # number.
            count = len(self.members)
            index_of = {member: i for i, member in enumerate(self.members)}
            return {
                partition: self.members[
                    (index_of[self.owner[partition]] + 1 if partition in self.owner else partition) % count
                ]
                for partition in range(self._partitions)
            }
        # Each member keeps its partitions up to its fair share. The other partitions fill the free slots.
        share, remainder = divmod(self._partitions, len(self.members))
        capacity = {member: share + (i < remainder) for i, member in enumerate(self.members)}
        new_owners: dict[int, MemberT] = {}
        for partition, owner in self.owner.items():
            if capacity.get(owner, 0) > 0:
                capacity[owner] -= 1
                new_owners[partition] = owner
        free_slots = [member for member, slots in capacity.items() for _ in range(slots)]
        new_owners.update(
            zip(
                (partition for partition in range(self._partitions) if partition not in new_owners),
                free_slots,
                strict=True,
            )
        )
        return new_owners
