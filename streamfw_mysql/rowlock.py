"""The row lock form. See `streamfw.brokerkit.own_tables.locked`."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Self, cast

from streamfw.broker import Delivery, Settlement, Subscription
from streamfw.brokerkit.leases.rows import Claim
from streamfw.brokerkit.leases.source import Home
from streamfw.brokerkit.leases.table import DONE, Ending
from streamfw.brokerkit.own_tables.locked import LockedSource
from streamfw.brokerkit.own_tables.rows import Spared, TableRow
from streamfw.brokerkit.sql.database import Session
from streamfw.brokerkit.sql.queues import Queues
from streamfw.brokerkit.sql.rows import SqlRows
from streamfw.brokerkit.sql.units import SqlUnit
from streamfw.contracts.store.transactions import Terms
from streamfw.errors import BrokerError, BrokerRefused, LeaseLost
from streamfw.outcome import Ack, Outcome

from .database import MySqlDatabase
from .settings import Form, Settings
from .transaction import HandlerTransaction, LongTransaction, nothing


def locks_rows(subscription: Subscription, default: Form) -> bool:
    """Return whether a subscription has the row lock form. A shared commit or an ORM cannot take over a row lock."""
    return (getattr(subscription.source, "form", None) or default) == "rowlock" and not subscription.begins_apart


def claims_of(subscription: Subscription, pool_size: int) -> int:
    """Return how many connections may hold locked rows. Without leases, a slow row keeps its claim, and the other
    workers need further ones."""
    if subscription.transactional:
        return subscription.workers
    leases = getattr(subscription.source, "leased_until", True)
    return 2 if leases else max(2, min(subscription.workers + 1, pool_size))


class _Lock:
    """See `Locking`."""

    def __init__(self, rows: SqlRows, transaction: LongTransaction, broke: Callable[[], None]) -> None:
        self._rows = rows
        self.transaction = transaction
        self._broke = broke
        self.entered = False

    async def claim(self, want: int, inline: int, claim: Claim, spared: Spared) -> list[TableRow]:
        async def work(session: Session) -> list[TableRow]:
            if await self._rows.advance(session):  # others may need those rows before this claim ends
                await session.run(self.transaction.chain)
            return await self._rows.select(session, want, inline, claim, spared)

        await self.transaction.connect(self._broke)
        rows = await self.transaction.run(work)
        if isinstance(self.transaction, HandlerTransaction):
            claim.until = math.inf
            for row in rows:
                row.bundle = claim.token
        return rows

    async def ping(self) -> None:
        await self.transaction.run(nothing, ("do 0",))

    async def commit(self, endings: Sequence[Ending[TableRow]], leased: Sequence[TableRow]) -> None:
        async def work(session: Session) -> None:
            if done := [one.row for one in endings if one.kind == DONE]:
                await self._rows.finish_in(session, done)
            if len(done) < len(endings):
                await self._rows.write_in(session, [one for one in endings if one.kind != DONE])
            if leased:
                await self._rows.lease(session, leased, leased[0].claim)

        await self.transaction.commit(work, ())

    async def drop(self) -> None:
        await self.transaction.close()


class LockSource(LockedSource):
    """One subscription in the row lock form. `lease`: seconds."""

    def __init__(
        self,
        home: Home,
        database: MySqlDatabase,
        queues: Queues,
        subscription: Subscription,
        rows: SqlRows,
        lease: float,
        settings: Settings,
    ) -> None:
        before = ("start transaction",)
        after = tuple[str, ...]()
        if (idle := math.ceil(lease) + 1) > database.claims.idle:
            before = (f"set wait_timeout = {idle}; {before[0]}",)
            after = (f"set wait_timeout = {database.claims.idle}",)

        def begin(broke: Callable[[], None]) -> _Lock:
            if subscription.transactional:
                return _Lock(rows, database.transaction(Terms()), broke)
            return _Lock(rows, LongTransaction(database.claims, before, after), broke)

        most = claims_of(subscription, settings.pool_size)
        poll = settings.poll
        super().__init__(home, subscription, rows.layout.table, rows, lease, poll, queues.max_body, begin, most)
        self.rows = rows
        self.store = (home, database, queues)

    def _spared(self) -> Spared:
        """A snapshot does not show which rows our own claims have locked."""
        ours = [row_id for lock in self._locks.values() for row_id in (*lock.rows, *[e.row.id for e in lock.endings])]
        return {**dict.fromkeys(ours), **super()._spared()}

    def transaction(self, deliveries: Sequence[Delivery]) -> SqlUnit:
        """See `Source.transaction`. The handler runs in the transaction that locks its rows."""
        self._check_open()
        return _InLock(self, cast("Sequence[TableRow]", deliveries))


class _InLock(SqlUnit):
    """After a failure, the rows stay locked until their outcome is written. So no claim gets them before a pause."""

    open: HandlerTransaction

    def __init__(self, source: LockSource, rows: Sequence[TableRow]) -> None:
        super().__init__(*source.store)
        lock = source.lock_of(rows[0])
        if lock is None or not lock.open or (locking := cast(_Lock, lock.locking)).entered:
            source.leave_claim(rows)  # a claim serves one call of a handler, and would wait for these rows for ever
            raise LeaseLost(rows[0], "its claim had ended before its handler began")
        self._source = source
        self._rows = rows
        self._lock = lock
        locking.entered = True
        self.open = cast(HandlerTransaction, locking.transaction)
        self._ids = [row.id for row in rows]
        self._ended = False

    async def __aenter__(self) -> Self:
        self._source.out.held.update(self._ids)
        try:
            await self.open.begin(None)
        except BaseException:
            await self._close()
            raise
        self.connection = self.open.connection
        self.watch = self.open.watch
        return self

    async def _finished(self, session: Session) -> None:
        await self._source.rows.finish_in(session, self._rows)

    async def _commit(self) -> None:
        await self.open.commit(self._finished)
        self._ended = True
        self._source.settled([row_id for row_id in self._ids if self._lock.rows.pop(row_id, None)])
        await self._source.end_unwritten(self._lock)

    async def _close(self) -> None:
        self._over = True
        ended = self._ended
        self._ended = True
        try:
            if not ended:
                await self.open.undo()
        except BrokerRefused:
            pass  # the transaction has ended in the handler. The claim still takes the outcome, and writes it apart
        except BaseException as error:
            await self._source.end_unwritten(self._lock)
            if not isinstance(error, BrokerError):
                raise
        finally:
            self._source.out.held.difference_update(self._ids)

    async def finish(self, outcome: Outcome) -> None:
        await super().finish(outcome)
        if not isinstance(outcome, Ack):
            for error in await self._source.settle([Settlement(row, outcome) for row in self._rows]):
                raise error
