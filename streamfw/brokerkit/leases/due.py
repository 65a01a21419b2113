"""Finds the rows that a source should have claimed; see `Source.due_messages`. A back end supplies two reads."""

from __future__ import annotations

from collections.abc import Collection, Hashable, Sequence
from typing import Final, NamedTuple, Protocol, runtime_checkable

from .rows import RowId

MOST_DUE: Final = 1000  # rows of one look


class DueRow(NamedTuple):
    """`lane`: its key, if it waits for the earlier rows of that key. `attempts` tells its deliveries apart."""

    id: RowId
    lane: Hashable
    attempts: int | None


@runtime_checkable
class DueRows(Protocol):
    """Reads that share no state with the claims of their source, and change nothing. They raise `BrokerError`."""

    async def due_rows(self, passed: Collection[str]) -> Sequence[DueRow]:
        """Return up to `MOST_DUE` rows that are due and have no lease, those of a lane in their order. Leave out the
        keys that are held, that belong to another process, or that are `passed`, and all rows of a paused group."""

    async def not_locked(self, ids: Sequence[RowId]) -> Collection[RowId]:
        """Return those of these rows that exist, and that no other session has locked."""


async def claimable(table: DueRows, ours: Collection[RowId], passed: Collection[str]) -> list[DueRow]:
    """Return the rows that a claim could take now, and of a lane only the first. `ours`: rows that the source has, or
    leaves alone. `passed`: such keys."""
    first: list[DueRow] = []
    lanes: set[Hashable] = set()
    for row in await table.due_rows(passed):
        if row.id not in ours and (row.lane is None or row.lane not in lanes):
            first.append(row)
        lanes.add(row.lane)
    if not first:
        return []
    free = set(await table.not_locked([row.id for row in first]))
    return [row for row in first if row.id in free]
