"""The sources for a service's table, one per form."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from types import TracebackType
from typing import cast

import asyncpg

from streamfw.broker import Delivery, Subscription, UnitOfWork
from streamfw.brokerkit.leases.rows import Claim
from streamfw.brokerkit.own_tables.locked import LockedSource, Locking
from streamfw.brokerkit.own_tables.rows import Rows, Spared, TableRow
from streamfw.brokerkit.own_tables.source import RowSource
from streamfw.errors import LeaseLost
from streamfw_postgres.advisory.locks import AdvisoryLocks, LockedTable
from streamfw_postgres.consume.host import Host
from streamfw_postgres.rowlock.transaction import LockedTransaction
from streamfw_postgres.sessions.shared import SessionPool
from streamfw_postgres.store.scripts import Statement

from .due import DueOwnRows
from .locks import HandlerLock, SessionLock
from .rows import OwnRow, OwnRows
from .transaction import RowTransaction


class OwnLeaseSource(RowSource):
    """The lease form."""

    def __init__(self, host: Host, subscription: Subscription, own: OwnRows, lease: float, rows: Rows | None = None):
        super().__init__(
            host, subscription, own.sql.table, rows or own, lease, host.settings.poll, host.settings.max_body
        )
        self._host = host
        self._own = own
        self.moves = own.moves
        self._due = DueOwnRows(host.looking, own, self._ordered)

    def transaction(self, deliveries: Sequence[Delivery]) -> AbstractAsyncContextManager[UnitOfWork]:
        """See `Source.transaction`."""
        self._check_open()
        return RowTransaction(self._host, self, self._own.ends, cast("Sequence[TableRow]", deliveries))

    def _spared(self) -> Spared:
        """Also pass over the open rows: their leases would stop their keys here, and a session can lock them again."""
        spared = super()._spared()
        if not self._ordered and self._own.sql.table.form == "lease":
            return spared
        busy = self.out.busy_keys(self._retried) if self._ordered else ()
        return {**{row.id: row.key if row.key in busy else None for row in self.out.rows.values()}, **spared}


class _AdvisoryRows(LockedTable[TableRow]):
    """See `Rows`. `full` is called if there is no room for more locks."""

    def __init__(self, own: OwnRows, locks: AdvisoryLocks, full: Callable[[], None]) -> None:
        self._shared = own
        self._own = own.on(locks.role)
        self._full = full
        super().__init__(self._own, locks, acks_lost=True)

    async def claim(self, want: int, inline: int, claim: Claim, spared: Spared) -> list[TableRow]:
        async with self._locks.claiming() as room:
            if room <= 0:
                self._full()
                return []
            records = await self._own.records(self._take, min(want, room), inline, claim, spared)
        return self._own.delivered(records, claim)

    async def _take(self, by_key: bool | None, values: tuple[object, ...]) -> list[asyncpg.Record]:
        claims = self._own.claims
        if by_key not in claims.built:
            if by_key:
                claims.built[by_key] = claims.locks_of_keys(), claims.rows_of_keys()
            else:
                claims.built[by_key] = claims.locks_of_rows(keyless=by_key is not None), claims.rows_of_locks()
        lock, read = claims.built[by_key]
        if not (found := [record[1] for record in await self._locks.lock(lock, *values)]):
            return []
        sql = self._own.sql
        locked = (found, *values[6:]) if by_key else ([], *sql.arrays(sql.row_ids(found)))
        if not (records := await self._locks.role.fetch(read, *values[:5], *locked)):
            self._locks.freed()  # another process had ended these, and there may be more
        return records

    async def finish(self, rows: Sequence[TableRow]) -> int:
        """Acknowledgements count without the lock too, so claims need not wait for their commit."""
        if self._own.sends_held:  # without it, a row that has left the filter would look ended
            return await super().finish(rows)
        return await self._shared.finish(rows)

    async def next_due(self, since: float) -> float | None:
        return await self._own.next_due(since)


class OwnAdvisorySource(OwnLeaseSource):
    """The advisory form."""

    def __init__(
        self, host: Host, subscription: Subscription, own: OwnRows, lease: float, locks: AdvisoryLocks
    ) -> None:
        self._locks = locks
        super().__init__(host, subscription, own, lease, _AdvisoryRows(own, locks, self._crowded))

    async def begin(self) -> None:
        """See `TableSource.begin`."""
        await self._locks.begin(self._home, self, lambda: [cast(OwnRow, row).lock for row in self.out.rows.values()])
        await super().begin()

    @property
    def _must_wait(self) -> bool:
        return super()._must_wait or self._locks.full

    def _after_settling(self) -> None:
        super()._after_settling()
        self._locks.settled()

    async def _disconnect(self) -> None:
        await self._locks.close()


class OwnLockSource(LockedSource):
    """The row lock form. `idle`: seconds after which the server ends the session of a silent claim."""

    def __init__(
        self,
        host: Host,
        subscription: Subscription,
        own: OwnRows,
        lease: float,
        idle: float,
        pool: SessionPool,
        most: int,
    ) -> None:
        settings = host.settings

        def begin(broke: Callable[[], None]) -> Locking:
            if subscription.transactional:
                return HandlerLock(own, host.pool, settings.command_timeout, broke)
            return SessionLock(own, pool, idle, broke)

        super().__init__(host, subscription, own.sql.table, own, lease, settings.poll, settings.max_body, begin, most)
        self.host = host
        self.ends = own.ends
        self.moves = own.moves
        self._due = DueOwnRows(host.looking, own, self._ordered)

    def transaction(self, deliveries: Sequence[Delivery]) -> AbstractAsyncContextManager[UnitOfWork]:
        """See `Source.transaction`. The handler runs in the transaction that locks its rows."""
        self._check_open()
        rows = cast("Sequence[TableRow]", deliveries)
        lock = self.lock_of(rows[0])
        if lock is None or not lock.open or cast(HandlerLock, lock.locking).holder.entered:
            raise LeaseLost(rows[0], "its claim had ended before its handler began")
        return _InLock(self, rows)


class _InLock(LockedTransaction):
    def __init__(self, source: OwnLockSource, rows: Sequence[TableRow]) -> None:
        lock = source.lock_of(rows[0])
        assert lock is not None
        locking = cast(HandlerLock, lock.locking)
        super().__init__(source, source.host.transaction_publisher(), rows, locking.locked, locking.holder)
        self._own = source
        self._lock = lock
        self._rows = rows

    async def __aenter__(self) -> LockedTransaction:
        await super().__aenter__()
        self._own.out.held.update([row.id for row in self._rows])
        return self

    def _ending(self) -> list[Statement]:
        return [*self._own.ends.finish_held(self._rows), "set constraints all immediate"]

    async def _committed(self) -> None:
        self._own.settled([row.id for row in self._rows if self._lock.rows.pop(row.id, None)])
        await self._own.end_unwritten(self._lock)

    async def _free(self) -> None:
        await self._own.end_unwritten(self._lock)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        try:
            await super().__aexit__(kind, error, traceback)
        finally:
            self._own.out.held.difference_update([row.id for row in self._rows])
