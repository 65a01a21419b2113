"""The due rows of a service's table, read without the state of its claims."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from streamfw.brokerkit.leases.due import MOST_DUE, DueRow
from streamfw.brokerkit.leases.rows import RowId
from streamfw_postgres.sessions.dedicated import DedicatedConnection

from .rows import OwnRows


class DueOwnRows:
    """See `DueRows`."""

    def __init__(self, role: DedicatedConnection, own: OwnRows, ordered: bool) -> None:
        self._role = role
        self._own = own
        self._sql = own.sql
        self._kinds: list[bool | None] = [None]
        if ordered:
            self._kinds = [True, False] if own.sql.column("key").nullable else [True]

    async def due_rows(self, passed: Collection[str]) -> Sequence[DueRow]:
        """See `DueRows.due_rows`. Of a key, it returns only the first row."""
        values = MOST_DUE, 0, 0, 0.0, None, list(passed), *self._sql.arrays(())
        rows: list[DueRow] = []
        for by_key in self._kinds:
            records = await self._role.fetch(self._own.claims.due(by_key), *values)
            ids = self._sql.row_ids([record[0] for record in records])
            rows += [DueRow(row_id, None, record[1]) for row_id, record in zip(ids, records, strict=True)]
        return rows

    async def not_locked(self, ids: Sequence[RowId]) -> Collection[RowId]:
        """See `DueRows.not_locked`."""
        records = await self._role.fetch(self._own.ends.unlocked, *self._sql.arrays(ids), [None] * len(ids))
        return self._sql.row_ids([record[0] for record in records])
