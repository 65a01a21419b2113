"""A handler's transaction for rows of a service's table that are held by a lease or an advisory lock.

The first statement locks the rows and checks the fence, and the last ones end them. So the handler can read and change
its row, and refer to it. A shared transaction knows its rows only at the end, and does both then.
"""

from __future__ import annotations

from collections.abc import Sequence

import asyncpg

from streamfw.broker import Settlement
from streamfw.brokerkit.leases.rows import RowId
from streamfw.brokerkit.own_tables.rows import TableRow
from streamfw.brokerkit.own_tables.source import RowSource
from streamfw.errors import LeaseLost
from streamfw.outcome import Ack, Outcome
from streamfw_postgres.consume.host import Host
from streamfw_postgres.store.scripts import Statement
from streamfw_postgres.store.transaction import PooledTransaction

from .endings import LOST, EndSql


class RowTransaction(PooledTransaction):
    """The transaction of some rows, which it settles too."""

    _ends_last = True

    def __init__(self, host: Host, source: RowSource, ends: EndSql, rows: Sequence[TableRow]) -> None:
        super().__init__(host.pool, host.transaction_publisher(), host)
        self._source = source
        self._ends = ends
        self._rows = rows
        self._ids: list[RowId] = []

    def _hold(self) -> str:
        self._ids = [row.id for row in self._rows]
        self._source.out.held.update(self._ids)
        return self._ends.hold(self._rows)

    async def _begin(self, script: list[Statement]) -> None:
        try:
            await self._open_with(script if self.terms.shared else [*script, self._hold()])
        except asyncpg.InvalidTextRepresentationError as error:
            if LOST not in str(error):
                raise
            self._source.not_begun(self._rows)
            raise LeaseLost(self._rows[0], "its row was lost or ended before its transaction began") from None

    def _last_statements(self) -> list[Statement]:
        held = [self._hold()] if self.terms.shared else []
        return [*super()._last_statements(), *held, *self._ends.finish_held(self._rows)]

    def _after_commit(self) -> None:
        super()._after_commit()
        self._source.settled(self._ids)

    async def finish(self, outcome: Outcome) -> None:
        """Commit, or roll back and settle. Raises like `PooledTransaction.finish`, and `SettleError` if a row was
        lost."""
        await super().finish(outcome)
        if not isinstance(outcome, Ack):
            for error in await self._source.settle([Settlement(row, outcome) for row in self._rows]):
                raise error

    def _left(self) -> None:
        self._source.out.held.difference_update(self._ids)
