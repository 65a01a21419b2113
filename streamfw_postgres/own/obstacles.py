"""Finds the rows that make a whole claim fail: the service's query raises for them, or their lease is refused."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import asyncpg

from streamfw.brokerkit.leases.rows import RowId
from streamfw.brokerkit.own_tables.rows import Obstacle
from streamfw.errors import BrokerRefused
from streamfw_postgres.sessions.dedicated import DedicatedConnection

from .claims import ClaimSql
from .endings import EndSql
from .sql import TableSql

_OTHERS: Final = 1000  # rows that the locks of other claims may have hidden from the failed one


def is_of_a_row(error: BaseException) -> bool:
    """Return whether one row can have caused a refusal. A missing table, column or right (class 42) concerns all."""
    return isinstance(error, BrokerRefused) and not str(getattr(error.__cause__, "sqlstate", "")).startswith("42")


class Obstacles:
    """Tries the next rows in halves, and rolls each try back."""

    def __init__(self, role: DedicatedConnection, sql: TableSql, claims: ClaimSql, ends: EndSql) -> None:
        self._role = role
        self._sql = sql
        self._claims = claims
        self._ends = ends

    async def before(self, by_key: bool | None, want: int, values: Sequence[object]) -> list[Obstacle]:
        """Return those of a claim with these further parameters. Raises `BrokerError`."""
        for most in (want, want + _OTHERS):
            records = await self._role.fetch(self._claims.candidates(by_key), most, *values)
            rows = list(zip(self._sql.row_ids([one[0] for one in records]), [one[1] for one in records], strict=True))
            if rows and (found := await self._among(rows)):
                return found
        return []

    async def _among(self, rows: Sequence[tuple[RowId, str | None]]) -> list[Obstacle]:
        ids = self._sql.arrays([row_id for row_id, _ in rows])

        async def work(connection: asyncpg.Connection) -> None:
            await connection.execute("savepoint streamfw_try; set constraints all immediate")
            await connection.execute(self._claims.sizes, *ids)
            if self._sql.table.form == "lease":
                await connection.execute(self._ends.lease(1.0), *ids, [1] * len(rows), 1)
            await connection.execute("rollback to streamfw_try")

        try:
            await self._role.atomically(work)
        except BrokerRefused as error:
            if not is_of_a_row(error):
                raise
            if half := len(rows) // 2:
                return [*await self._among(rows[:half]), *await self._among(rows[half:])]
            return [Obstacle(*rows[0], str(error))]
        return []
