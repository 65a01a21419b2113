"""Selects the dead letters of one group, on every broker whose letters name their group."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from typing import Protocol, runtime_checkable

from streamfw.broker import DeadLetters
from streamfw.message import Message
from streamfw.observe.messages import group_of

from .output import CommandError


@runtime_checkable
class _Grouped(Protocol):
    """For brokers that tell dead letters of several groups apart, even with the same id."""

    def of_group(self, group: str) -> DeadLetters: ...


def of_group(found: DeadLetters, group: str | None) -> DeadLetters:
    """Selects the letters of this group. None: all. If the broker cannot tell letters with the same id apart,
    requeueing or purging them raises `CommandError`."""
    if group is None:
        return found
    return found.of_group(group) if isinstance(found, _Grouped) else _OfGroup(found, group)


class _OfGroup(DeadLetters):
    """Select by the letters' headers."""

    def __init__(self, found: DeadLetters, group: str) -> None:
        self._found = found
        self._group = group

    async def list(self, limit: int = 100) -> Sequence[Message]:
        return await self._oldest(limit, lambda letter: True)

    async def _oldest(self, limit: int, is_wanted: Callable[[Message], bool]) -> Sequence[Message]:
        return await self._found._oldest(limit, lambda letter: group_of(letter) == self._group and is_wanted(letter))

    async def _pages(self) -> AsyncGenerator[Sequence[Message], None]:
        async with aclosing(self._found._pages()) as pages:
            async for page in pages:
                yield self._mine(page)

    async def _with_ids(self, message_ids: Sequence[str]) -> Sequence[Message] | None:
        letters = await self._found._with_ids(message_ids)
        return None if letters is None else self._mine(letters)

    async def requeue(self, message_ids: Sequence[str] | None = None) -> int:
        ids = await self._ids(message_ids)
        return await self._found.requeue(ids) if ids else 0

    async def purge(self, message_ids: Sequence[str] | None = None) -> int:
        ids = await self._ids(message_ids)
        return await self._found.purge(ids) if ids else 0

    def _mine(self, letters: Sequence[Message]) -> Sequence[Message]:
        return [letter for letter in letters if group_of(letter) == self._group]

    async def _ids(self, chosen: Sequence[str] | None) -> Sequence[str]:
        wanted = None if chosen is None else set(chosen)
        ids_of_group: defaultdict[str, dict[str, None]] = defaultdict(dict)  # a dict keeps the order
        async for page in self._found._pages():
            for letter in page:
                if wanted is None or letter.message_id in wanted:
                    ids_of_group[group_of(letter)][letter.message_id] = None
        ids = [*ids_of_group.pop(self._group, ())]
        if shared := [key for key in ids if any(key in others for others in ids_of_group.values())]:
            other_groups = [group for group, others in ids_of_group.items() if shared[0] in others]
            who = ", ".join(sorted([self._group, *other_groups]))
            raise CommandError(
                f"{len(shared)} of these {len(ids)} ids are here for other groups as well, and this broker takes "
                f"letters by their id alone; nothing was done. The first: {shared[0]}, of {who}"
            )
        return ids
