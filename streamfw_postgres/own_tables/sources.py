"""The sources for an *own table*: a table of the user's service that is used as a queue.

A source fetches and settles the messages of one subscription. There is one class for each *form*, the way in which
claimed rows are kept from other processes:
- `OwnLeaseSource` writes an expiry into the rows.
- `OwnAdvisorySource` holds advisory locks on one session.
- `OwnLockSource` keeps the rows locked in an open transaction.

The base classes in `streamfw.brokerkit.own_tables` have the logic that all databases share. `OwnRows` sends the SQL.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from types import TracebackType
from typing import cast

import asyncpg

from streamfw.broker import Delivery, Subscription, UnitOfWork
from streamfw.brokerkit.leases.rows import Claim
from streamfw.brokerkit.leases.source import SourceSettings
from streamfw.brokerkit.own_tables.row_locks import ClaimTransaction, RowLockSource
from streamfw.brokerkit.own_tables.rows import OwnTableStatements, SkippedRows, TableRow
from streamfw.brokerkit.own_tables.source import RowSource, TableAccess
from streamfw.errors import LeaseLost
from streamfw_postgres.advisory.locks import AdvisoryLockedTable, AdvisoryLocks, LockSessionOptions
from streamfw_postgres.consume.host import SourceHost
from streamfw_postgres.rowlock.transaction import LockedTransaction
from streamfw_postgres.sessions.shared import SessionPool
from streamfw_postgres.store.scripts import Statement

from .due_rows import DueOwnRows
from .row_locks import HandlerLocking, SessionLocking
from .rows import OwnRow, OwnRows
from .transaction import RowTransaction


def _settings_of(host: SourceHost, lease: float) -> SourceSettings:
    return SourceSettings(lease=lease, poll=host.settings.poll, max_body=host.settings.max_body)


def _access_to(host: SourceHost, subscription: Subscription, own_rows: OwnRows) -> TableAccess:
    due_reader = DueOwnRows(host.scan_connection, own_rows, subscription.ordered_by is not None)
    return TableAccess(table=own_rows.sql.table, rows=own_rows, due_reader=due_reader, failovers=own_rows.moves)


class OwnLeaseSource(RowSource):
    """The source in the lease form, and the base of `OwnAdvisorySource`.

    If `rows` is given, it claims and settles in place of `own_rows`. The advisory form passes it.
    """

    def __init__(
        self,
        host: SourceHost,
        subscription: Subscription,
        own_rows: OwnRows,
        lease: float,
        rows: OwnTableStatements | None = None,
    ):
        access = _access_to(host, subscription, own_rows)
        if rows is not None:
            access = replace(access, rows=rows)
        super().__init__(host, subscription, _settings_of(host, lease), access)
        self._host = host
        self._own_rows = own_rows

    def transaction(self, deliveries: Sequence[Delivery]) -> AbstractAsyncContextManager[UnitOfWork]:
        """See `Source.transaction`."""
        self._check_open()
        return RowTransaction(self._host, self, self._own_rows.settling, cast("Sequence[TableRow]", deliveries))

    def _rows_to_skip(self) -> SkippedRows:
        """Return the ids that the next claim must skip, each with its key if that whole key must be skipped.

        Two kinds of source add their own rows in flight:
        - For an ordered subscriber, the leases of these rows would block their keys even for this process.
        - In the advisory form, a session can take its own locks again, so it would claim these rows twice.
        """
        skipped = super()._rows_to_skip()
        if not self._is_ordered and self._own_rows.sql.table.form == "lease":
            return skipped
        busy_keys = self.in_flight.busy_keys(self._retrying_ids) if self._is_ordered else ()
        return {
            **{row.id: row.key if row.key in busy_keys else None for row in self.in_flight.rows.values()},
            **skipped,
        }


class _AdvisoryRows(AdvisoryLockedTable[TableRow]):
    """Claims and settles rows under advisory locks. See `OwnTableStatements`."""

    def __init__(self, own_rows: OwnRows, locks: AdvisoryLocks) -> None:
        self._on_shared_sessions = own_rows
        self._on_lock_session = own_rows.on_connection(locks.connection)
        super().__init__(self._on_lock_session, locks, acks_lost_rows=True)

    async def claim(self, limit: int, max_inline_bytes: int, claim: Claim, skipped: SkippedRows) -> list[TableRow]:
        async with self._locks.exclusive_for_claim() as free_locks:
            if free_locks <= 0:
                self._locks.holder.make_room()
                return []
            records = await self._on_lock_session.claim_records(
                self._lock_and_read, min(limit, free_locks), max_inline_bytes, claim, skipped
            )
        return self._on_lock_session.to_deliveries(records, claim)

    async def _lock_and_read(self, by_key: bool | None, values: tuple[object, ...]) -> list[asyncpg.Record]:
        """Take the advisory locks of rows or keys, and then read their rows with a new snapshot."""
        claims = self._on_lock_session.claims
        if by_key not in claims.cache:
            if by_key:
                claims.cache[by_key] = claims.try_lock_keys(), claims.read_locked_keys()
            else:
                claims.cache[by_key] = claims.try_lock_rows(keyless=by_key is not None), claims.read_locked_rows()
        lock_sql, read_sql = claims.cache[by_key]
        if not (ids_or_keys := [record[1] for record in await self._locks.take_locks(lock_sql, *values)]):
            return []
        sql = self._on_lock_session.sql
        # `values` are the claim's parameters $1 to $5, then $6 the keys to skip, and from $7 on the ids to skip. The
        # read takes the locked keys as $6, or the locked ids from $7 on.
        keys_and_ids = (ids_or_keys, *values[6:]) if by_key else ([], *sql.id_arrays(sql.row_ids(ids_or_keys)))
        if not (records := await self._locks.connection.fetch(read_sql, *values[:5], *keys_and_ids)):
            # Another process had already settled these rows. More may be ready, so claim again.
            self._locks.holder.wake()
        return records

    async def acknowledge(self, rows: Sequence[TableRow]) -> int:
        """Acknowledge rows on a shared session, if possible.

        An acknowledgement is valid without the lock. On another session, its commit does not delay the claims on the
        session with the locks.
        """
        # This table needs `LOCK_FENCE`, which only the session with the locks may send. Without it, a row that has left
        # the table's `where=` filter would look settled.
        if self._on_lock_session.uses_lock_fence:
            return await super().acknowledge(rows)
        return await self._on_shared_sessions.acknowledge(rows)

    async def next_due(self, since: float) -> float | None:
        return await self._on_lock_session.next_due(since)


class OwnAdvisorySource(OwnLeaseSource):
    """The source in the advisory form: advisory locks on one session hold the claimed rows or their keys."""

    def __init__(
        self, host: SourceHost, subscription: Subscription, own_rows: OwnRows, lease: float, session: LockSessionOptions
    ) -> None:
        self._locks = AdvisoryLocks(self, subscription, session)
        super().__init__(host, subscription, own_rows, lease, _AdvisoryRows(own_rows, self._locks))

    async def start(self) -> None:
        """Open the session for the locks, and start renewing."""
        await self._locks.start()
        await super().start()

    def needed_locks(self) -> list[int | None]:
        """See `LockHolder.needed_locks`."""
        return [cast(OwnRow, row).lock for row in self.in_flight.rows.values()]

    @property
    def _must_wait(self) -> bool:
        return super()._must_wait or self._locks.is_full

    def _after_settling(self) -> None:
        super()._after_settling()
        self._locks.request_unlock()

    async def _disconnect(self) -> None:
        await self._locks.close()


class OwnLockSource(RowLockSource):
    """The source in the row lock form: each claim is a transaction that keeps its rows locked.

    - `idle_timeout`: seconds without a statement after which the server ends a claim's session.
    - `max_claims`: how many such transactions may be open.
    """

    def __init__(
        self,
        host: SourceHost,
        subscription: Subscription,
        own_rows: OwnRows,
        lease: float,
        idle_timeout: float,
        pool: SessionPool,
        max_claims: int,
    ) -> None:
        def new_locking(on_broken: Callable[[], None]) -> ClaimTransaction:
            if subscription.transactional:
                return HandlerLocking(own_rows, host.pool, host.settings.command_timeout, on_broken)
            return SessionLocking(own_rows, pool, idle_timeout, on_broken)

        access = _access_to(host, subscription, own_rows)
        super().__init__(host, subscription, _settings_of(host, lease), access, new_locking, max_claims)
        self.host = host
        self.settling = own_rows.settling

    def transaction(self, deliveries: Sequence[Delivery]) -> AbstractAsyncContextManager[UnitOfWork]:
        """See `Source.transaction`. The handler runs in the transaction that locks its rows."""
        self._check_open()
        rows = cast("Sequence[TableRow]", deliveries)
        locked_claim = self.claim_of(rows[0])
        if (
            locked_claim is None
            or not locked_claim.is_open
            or cast(HandlerLocking, locked_claim.transaction).holder.has_handler
        ):
            raise LeaseLost(rows[0], "its claim had ended before its handler began")
        return _ClaimTransaction(self, rows)


class _ClaimTransaction(LockedTransaction):
    """A handler's unit of work inside the transaction that has claimed and locked its rows."""

    def __init__(self, source: OwnLockSource, rows: Sequence[TableRow]) -> None:
        lock = source.claim_of(rows[0])
        assert lock is not None
        locking = cast(HandlerLocking, lock.transaction)
        super().__init__(source, source.host.transaction_publisher(), rows, locking.locked, locking.holder)
        self._own_source = source
        self._lock = lock
        self._rows = rows

    async def __aenter__(self) -> LockedTransaction:
        await super().__aenter__()
        self._own_source.in_flight.locked_ids.update([row.id for row in self._rows])
        return self

    def _ack_statements(self) -> list[Statement]:
        # Deferred constraints are checked now, and not at the commit.
        return [*self._own_source.settling.finish_locked_rows(self._rows), "set constraints all immediate"]

    async def _on_committed(self) -> None:
        self._own_source.record_committed([row.id for row in self._rows if self._lock.rows.pop(row.id, None)])
        # The transaction is already committed, so this only frees the claim.
        await self._own_source.end_without_commit(self._lock)

    async def _on_rolled_back(self) -> None:
        await self._own_source.end_without_commit(self._lock)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        try:
            await super().__aexit__(kind, error, traceback)
        finally:
            self._own_source.in_flight.locked_ids.difference_update([row.id for row in self._rows])
