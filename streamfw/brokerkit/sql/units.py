"""Transactions of handlers, and the source whose deliveries they settle."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from itertools import takewhile
from typing import Final, Self, TypeVar, cast

from streamfw.broker import Delivery, Settlement, Subscription
from streamfw.brokerkit.leases.claims import Claimed
from streamfw.brokerkit.leases.source import Home
from streamfw.brokerkit.leases.waiters import Waiters
from streamfw.brokerkit.own_tables.rows import Spared, TableRow
from streamfw.brokerkit.own_tables.source import RowSource
from streamfw.contracts.store.transactions import UnitOfWork
from streamfw.errors import BrokerError, LeaseLost, PublishError
from streamfw.message import Outgoing
from streamfw.outcome import Ack, Outcome
from streamfw.unit_of_work import refusals, too_late
from streamfw.util.cancellation import to_its_end

from .changes import Changes
from .database import Database, OpenTransaction, Session, Work
from .queues import Queues
from .rows import SqlRows
from .rows_with_locks import RowsWithLocks
from .standard_rows import StandardRows

T = TypeVar("T")
_STALLED: Final = 0.5  # seconds after its claim from which a row shows that its key does not advance
_SLOW: Final = 0.02  # seconds of a claim


class SqlUnit(UnitOfWork):
    """A transaction of the store. `home`: its connection. `open` is there once it is entered."""

    publishes = True
    _statements = ("publish", "run")
    open: OpenTransaction

    def __init__(self, home: object, database: Database, queues: Queues) -> None:
        self._home = home
        self._database = database
        self._queues = queues
        self._names: set[str] = set()
        self._over = False

    def belongs_to(self, connection: object) -> bool:
        """See `UnitOfWork.belongs_to`."""
        return connection is self._home

    def was_ended(self) -> bool:
        """See `UnitOfWork.was_ended`."""
        return self.open.was_ended()

    def _locks_file(self, path: str) -> bool:
        return self.open.locks(path)

    def _waiting_messages(self) -> Changes:
        return Changes(self._database.dialect, self.run, self._names.update)

    def _first(self) -> Work[None] | None:
        return None

    async def _commit(self) -> None:
        await self.open.commit(None)

    async def __aenter__(self) -> Self:
        self.open = self._database.transaction(self.terms)
        try:
            await self.open.begin(self._first())
        except BaseException:
            await self._close()
            raise
        self.connection = self.open.connection
        self.loan = self.open.loan
        self.watch = self.open.watch
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        reason = self.open.explained(error) if isinstance(error, Exception) and not self._over else None
        await self._close()
        if reason is not None:
            raise reason from error

    async def _close(self) -> None:
        self._over = True
        await self.open.close()

    async def execute(self, sql: str, values: Sequence[object]) -> None:
        """See `UnitOfWork.execute`."""
        await self.run(lambda session: session.run(sql, values))

    async def run(self, work: Work[T]) -> T:
        """Run work of the store, in the handler's current savepoint."""
        await self.join()
        return await self.open.run(work)

    async def publish(self, messages: Sequence[Outgoing]) -> Sequence[PublishError | None]:
        """See `UnitOfWork.publish`."""
        if self._over:
            return too_late(messages)
        if refused := await refusals(self, messages):
            return refused
        self._names.update([message.name for message in messages])
        queues = self._queues
        if self._database.dialect.lock:  # there are other writers meanwhile
            queues = queues.in_long_transaction(self._database.write)
        return await self.open.run(lambda session: queues.store(session, messages))

    async def finish(self, outcome: Outcome) -> None:
        """See `UnitOfWork.finish`."""
        self._over = True
        if not isinstance(outcome, Ack):
            return await self._close()
        await to_its_end(self._commit())
        self._queues.on_stored(self._names)


class _HandlerUnit(SqlUnit):
    """Locks its rows first, which then replaces their lease, and finishes them with the commit. A shared transaction
    knows its rows only at the end."""

    def __init__(self, source: LeaseSource, deliveries: Sequence[TableRow]) -> None:
        super().__init__(*source.store)
        self._source = source
        self._rows = deliveries
        self._held: list[TableRow] = []
        self._gone: list[TableRow] = []

    def _hold(self) -> None:
        self._held = list(self._rows)
        self._source.out.held.update([row.id for row in self._held])

    def _first(self) -> Work[None] | None:
        if self.terms.shared:
            return None
        if self._database.dialect.lock:  # with one writer, renewals go on
            self._hold()
        return self._lock

    async def _lock(self, session: Session) -> None:
        ours = await self._source.rows.lock(session, self._rows)
        self._gone = [row for row in self._rows if row.id not in ours]
        if self._gone:
            raise LeaseLost(self._gone[0], "the lease was lost before its transaction")

    async def _last(self, session: Session) -> None:
        if self.terms.shared:
            await self._lock(session)
        await self._source.rows.finish_in(session, self._rows)  # fewer if the handler has ended a row itself

    async def _commit(self) -> None:
        self._hold()
        await self.open.commit(self._last)
        self._source.settled([row.id for row in self._rows])

    async def _close(self) -> None:
        try:
            await super()._close()
        finally:
            self._source.out.held.difference_update([row.id for row in self._held])
            gone = self._gone
            self._held = []
            self._gone = []
            if gone and not self.terms.shared:
                self._source.not_begun(self._rows)
            elif gone:
                self._source.lost(self._source.out.lose(gone))

    async def finish(self, outcome: Outcome) -> None:
        await super().finish(outcome)
        if not isinstance(outcome, Ack):
            for error in await self._source.settle([Settlement(row, outcome) for row in self._rows]):
                raise error


class LeaseSource(RowSource):
    """One subscription in the lease form. `lease` and `poll` are seconds."""

    def __init__(
        self,
        home: Home,
        database: Database,
        queues: Queues,
        subscription: Subscription,
        rows: SqlRows,
        lease: float,
        poll: float,
        lookout_polls: bool = False,
    ) -> None:
        super().__init__(home, subscription, rows.layout.table, rows, lease, poll, queues.max_body)
        self.rows = rows
        self.store = (home, database, queues)
        self._outcomes.ends_late = isinstance(rows, StandardRows) and not subscription.transactional
        rows.open = self.out.rows
        self._rest_until = 0.0
        self._relies_on_lookout = lookout_polls and type(rows) is StandardRows and not self._ordered
        self._expects_due = True  # some rows may wait for their time
        if isinstance(rows, RowsWithLocks) and subscription.locks is not None:
            self._claimer.waiters = Waiters(rows, subscription.locks, self.out)

    def _spared(self) -> Spared:
        """Also pass over keys that do not advance. Not over all busy ones, because a claim reads their backlog."""
        spared = super()._spared()
        before = time.monotonic() - _STALLED
        if not self._ordered:
            return spared
        old = takewhile(lambda row: row.leased_at is not None and row.leased_at[1] < before, self.out.rows.values())
        holding = {row.key: row.id for row in old if self.subscription.retries_hold_key or row.id not in self._retried}
        busy = self.out.busy_keys((), self.subscription.batch) if holding else ()
        return {**spared, **{row_id: key for key, row_id in holding.items() if key in busy}}

    def wake(self, after: float = 0.0, rescan: bool = False) -> None:
        """See `TableSource.wake`."""
        self._expects_due |= rescan or after > 0
        super().wake(after, rescan)

    async def _next_due(self) -> float | None:
        self._expects_due = False  # until the answer is passed to `wake`
        try:
            return await super()._next_due()
        except BrokerError:
            self._expects_due = True
            raise

    async def _after_claim(self, claimed: Claimed[TableRow]) -> None:
        """After a claim that has left nothing behind, the `Lookout` finds new rows for less than another claim."""
        is_empty = claimed.last and self._timing.is_caught_up and self.rows.has_listed_all
        if not (self._relies_on_lookout and is_empty) or self._expects_due:
            await super()._after_claim(claimed)

    async def _may_claim(self) -> bool:
        if (rest := self._rest_until - time.monotonic()) > 0:
            await self._store_put_back()
            await self._idle(asyncio.get_running_loop().time() + rest)
            return False
        return await super()._may_claim()

    async def _claim(self, limit: int, max_bytes: int) -> Claimed[TableRow]:
        """After a slow claim that has only passed over other keys, leave most of the time to the database."""
        began = time.monotonic()
        claimed = await super()._claim(limit, max_bytes)
        if self.rows.passed and not claimed.some and (took := time.monotonic() - began) > _SLOW:
            self._rest_until = time.monotonic() + min(4 * took, 1.0)
        return claimed

    def transaction(self, deliveries: Sequence[Delivery]) -> SqlUnit:
        """See `Source.transaction`."""
        self._check_open()
        return _HandlerUnit(self, cast("Sequence[TableRow]", deliveries))
