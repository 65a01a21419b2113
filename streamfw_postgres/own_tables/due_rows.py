"""Finds the due rows of a service's own table by plain reads, which do not depend on the state of a source's claims."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from streamfw.brokerkit.leases.due_rows import MAX_DUE_ROWS, DueRow
from streamfw.brokerkit.leases.rows import RowId
from streamfw_postgres.sessions.dedicated import DedicatedConnection

from .rows import OwnRows


class DueOwnRows:
    """Implements `DueRowReader` for a service's own table."""

    def __init__(self, connection: DedicatedConnection, own_rows: OwnRows, is_ordered: bool) -> None:
        self._connection = connection
        self._own_rows = own_rows
        self._sql = own_rows.sql
        self._claim_kinds: list[bool | None] = [None]  # the values of ``by_key``; see `ClaimSql`
        if is_ordered:
            self._claim_kinds = [True, False] if own_rows.sql.column("key").nullable else [True]

    async def due_rows(self, skipped_keys: Collection[str]) -> Sequence[DueRow]:
        """See `DueRowReader.due_rows`. Of a key, it returns only the first row."""
        # The parameters that `claims` lists.
        values = MAX_DUE_ROWS, 0, 0, 0.0, None, list(skipped_keys), *self._sql.id_arrays(())
        rows: list[DueRow] = []
        for by_key in self._claim_kinds:
            records = await self._connection.fetch(self._own_rows.claims.due_rows(by_key), *values)
            ids = self._sql.row_ids([record[0] for record in records])
            rows += [DueRow(row_id, None, record[1]) for row_id, record in zip(ids, records, strict=True)]
        return rows

    async def filter_unlocked(self, ids: Sequence[RowId]) -> Collection[RowId]:
        """See `DueRowReader.filter_unlocked`."""
        records = await self._connection.fetch(
            self._own_rows.settling.unlocked_ids_sql, *self._sql.id_arrays(ids), [None] * len(ids)
        )
        return self._sql.row_ids([record[0] for record in records])
