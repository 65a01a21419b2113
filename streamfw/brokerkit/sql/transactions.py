"""Transactions of the SQLite and MySQL stores, and the source that settles its deliveries inside them.

`SqlUnit` is a unit of work: a transaction in which messages can be published. `_HandlerTransaction` is that of a
handler, and also acknowledges the handler's rows with its commit. `LeaseSource` claims rows by lease, and opens such a
transaction for a transactional subscriber.

A *unit of work* is streamfw's name for such a transaction. A *lease* is an expiry time in a claimed row, which the
process renews while the row is in flight. *Work* is an async function of a database session; see `database.py`.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from itertools import takewhile
from typing import Final, Self, TypeVar, cast

from streamfw.broker import Delivery, Settlement, Subscription
from streamfw.brokerkit.leases.claims import Claimed
from streamfw.brokerkit.leases.lock_waiters import LockWaiters
from streamfw.brokerkit.leases.source import SourceOwner
from streamfw.brokerkit.own_tables.rows import SkippedRows, TableRow
from streamfw.brokerkit.own_tables.source import RowSource
from streamfw.contracts.store.transactions import UnitOfWork
from streamfw.errors import BrokerError, LeaseLost, PublishError
from streamfw.message import Outgoing
from streamfw.outcome import Ack, Outcome
from streamfw.unit_of_work import refusals, too_late
from streamfw.util.cancellation import to_its_end

from .database import Database, OpenTransaction, Session, Work
from .lock_waiter_rows import LockWaiterRows
from .queues import StandardTable
from .rows import SqlRows
from .standard_rows import StandardRows
from .unique_changes import MessageChanges

T = TypeVar("T")
# A row that is still in flight this long after its claim shows that its key does not advance.
_KEY_STALL_SECONDS: Final = 0.5
_SLOW_CLAIM_SECONDS: Final = 0.02  # a claim that takes longer and finds nothing is followed by a cooldown


class SqlUnit(UnitOfWork):
    """A transaction of the store, as an async context manager.

    `owner` is the broker connection that it belongs to. The attribute `open`, the database's transaction, exists once
    the context is entered.
    """

    publishes = True
    _statements = ("publish", "run")
    open: OpenTransaction

    def __init__(self, owner: object, database: Database, queues: StandardTable) -> None:
        self._owner = owner
        self._database = database
        self._queues = queues
        self._published_names: set[str] = set()  # their subscribers are woken after the commit
        self._is_over = False

    def belongs_to(self, connection: object) -> bool:
        """See `UnitOfWork.belongs_to`."""
        return connection is self._owner

    def was_ended(self) -> bool:
        """See `UnitOfWork.was_ended`."""
        return self.open.was_ended()

    def _locks_file(self, path: str) -> bool:
        return self.open.holds_write_lock(path)

    def _unique_messages(self) -> MessageChanges:
        return MessageChanges(self._database.dialect, self.run, self._published_names.update)

    def _work_at_begin(self) -> Work[None] | None:
        """Return the work to run as the transaction begins, if there is any."""
        return None

    async def _commit(self) -> None:
        await self.open.commit(None)

    async def __aenter__(self) -> Self:
        self.open = self._database.transaction(self.terms)
        try:
            await self.open.begin(self._work_at_begin())
        except BaseException:
            await self._close()
            raise
        self.connection = self.open.connection
        self.loan = self.open.loan  # set if an ORM has lent its connection
        self.watch = self.open.watch  # tracks the statements of the transaction
        return self

    async def __aexit__(self, exc_type: object, error: BaseException | None, traceback: object) -> None:
        # If the state of the transaction has caused the handler's exception, raise the error that explains it.
        explanation = self.open.cause_of(error) if isinstance(error, Exception) and not self._is_over else None
        await self._close()
        if explanation is not None:
            raise explanation from error

    async def _close(self) -> None:
        self._is_over = True
        await self.open.close()

    async def execute(self, sql: str, values: Sequence[object]) -> None:
        """See `UnitOfWork.execute`."""
        await self.run(lambda session: session.run(sql, values))

    async def run(self, work: Work[T]) -> T:
        """Run work of the store, in the handler's current savepoint."""
        await self.join()  # ties the work to an ORM's current transaction or savepoint
        return await self.open.run(work)

    async def publish(self, messages: Sequence[Outgoing]) -> Sequence[PublishError | None]:
        """See `UnitOfWork.publish`."""
        if self._is_over:
            return too_late(messages)
        if errors := await refusals(self, messages):
            return errors
        self._published_names.update([message.name for message in messages])
        queues = self._queues
        if self._database.dialect.for_update:  # the database has row locks, so there are other writers meanwhile
            queues = queues.in_long_transaction(self._database.write)
        return await self.open.run(lambda session: queues.store(session, messages))

    async def finish(self, outcome: Outcome) -> None:
        """See `UnitOfWork.finish`."""
        self._is_over = True
        if not isinstance(outcome, Ack):
            return await self._close()
        await to_its_end(self._commit())  # a cancellation must not interrupt the commit
        self._queues.on_stored(self._published_names)


class _HandlerTransaction(SqlUnit):
    """The transaction of a handler, whose commit also acknowledges the handler's rows.

    It locks the rows first, and the lock then replaces their lease. A transaction that several handlers share knows its
    rows only at the end, so it locks them there.
    """

    def __init__(self, source: LeaseSource, deliveries: Sequence[TableRow]) -> None:
        super().__init__(*source.store)
        self._source = source
        self._rows = deliveries
        self._unrenewed_rows: list[TableRow] = []  # their leases are not renewed while this transaction is open
        self._lost_rows: list[TableRow] = []  # they could not be locked, because their lease was lost

    def _suspend_renewals(self) -> None:
        """Stop renewing the leases of the rows until `_close`, because this transaction locks them."""
        self._unrenewed_rows = list(self._rows)
        self._source.in_flight.locked_ids.update([row.id for row in self._unrenewed_rows])

    def _work_at_begin(self) -> Work[None] | None:
        if self.terms.shared:
            return None
        if self._database.dialect.for_update:  # only a row lock replaces a lease; with one writer, renewals go on
            self._suspend_renewals()
        return self._lock_rows

    async def _lock_rows(self, session: Session) -> None:
        """Lock the handler's rows. Raises `LeaseLost` if this process no longer owns one of them."""
        locked_ids = await self._source.rows.lock_owned(session, self._rows)
        self._lost_rows = [row for row in self._rows if row.id not in locked_ids]
        if self._lost_rows:
            raise LeaseLost(self._lost_rows[0], "the lease was lost before its transaction")

    async def _finish_rows(self, session: Session) -> None:
        """Acknowledge the handler's rows, as the last work before the commit."""
        if self.terms.shared:
            await self._lock_rows(session)
        await self._source.rows.acknowledge_in(session, self._rows)  # fewer if the handler has settled a row itself

    async def _commit(self) -> None:
        self._suspend_renewals()
        await self.open.commit(self._finish_rows)
        self._source.record_committed([row.id for row in self._rows])

    async def _close(self) -> None:
        """Close the transaction, let the renewals go on, and report lost rows to the source."""
        try:
            await super()._close()
        finally:
            self._source.in_flight.locked_ids.difference_update([row.id for row in self._unrenewed_rows])
            lost_rows = self._lost_rows
            self._unrenewed_rows = []
            self._lost_rows = []
            # An unshared transaction locks at its begin, so its handler has not started. A shared one finds the loss at
            # its end.
            if lost_rows and not self.terms.shared:
                self._source.abandon_unstarted(self._rows)
            elif lost_rows:
                self._source.drop_lost(self._source.in_flight.lose(lost_rows))

    async def finish(self, outcome: Outcome) -> None:
        """Commit for an `Ack`. For any other outcome, roll back and then settle the rows outside the transaction."""
        await super().finish(outcome)
        if not isinstance(outcome, Ack):
            # Raises the first error, if any.
            for error in await self._source.settle([Settlement(row, outcome) for row in self._rows]):
                raise error


class LeaseSource(RowSource):
    """The source of one subscription that claims rows by lease.

    `lease` and `poll` are seconds. `has_poller`: the connection's `QueuePoller` polls for new rows, so an idle source
    need not.
    """

    def __init__(
        self,
        owner: SourceOwner,
        database: Database,
        queues: StandardTable,
        subscription: Subscription,
        rows: SqlRows,
        lease: float,
        poll: float,
        has_poller: bool = False,
    ) -> None:
        super().__init__(owner, subscription, rows.layout.table, rows, lease, poll, queues.max_body)
        self.rows = rows
        self.store = (owner, database, queues)  # the arguments of a `SqlUnit`
        self._outcomes.accepts_late_success = isinstance(rows, StandardRows) and not subscription.transactional
        rows.in_flight = self.in_flight.rows
        self._cooldown_until = 0.0  # monotonic time before which nothing is claimed
        self._relies_on_poller = has_poller and type(rows) is StandardRows and not self._is_ordered
        self._expects_delayed_rows = True  # the table may have rows that become due later
        if isinstance(rows, LockWaiterRows) and subscription.locks is not None:
            self._claimer.waiters = LockWaiters(rows, subscription.locks, self.in_flight)

    def _rows_to_skip(self) -> SkippedRows:
        """Return the rows that the next claim must skip. For an ordered subscriber, add one row of each stalled key.

        A key has *stalled* if it has many rows in flight, and one of them for longer than `_KEY_STALL_SECONDS`.
        Claiming more of it would only crowd out other keys, and listing one row makes the claim skip the whole key.
        Keys that are merely busy are not skipped, because a claim has to read the backlog of each key that it skips.
        """
        skipped = super()._rows_to_skip()
        stalled_before = time.monotonic() - _KEY_STALL_SECONDS
        if not self._is_ordered:
            return skipped
        # The rows are in the order of their claims. `leased_at[1]` is the monotonic time of a row's claim.
        stalled_rows = takewhile(
            lambda row: row.leased_at is not None and row.leased_at[1] < stalled_before, self.in_flight.rows.values()
        )
        stalled_ids_by_key = {
            row.key: row.id
            for row in stalled_rows
            if self.subscription.retries_hold_key or row.id not in self._retrying_ids
        }
        busy_keys = self.in_flight.busy_keys((), self.subscription.batch) if stalled_ids_by_key else ()
        return {**skipped, **{row_id: key for key, row_id in stalled_ids_by_key.items() if key in busy_keys}}

    def wake(self, after: float = 0.0, rescan: bool = False) -> None:
        """Wake the source like `TableSource.wake`. After a delay or a rescan, expect rows that are due later."""
        self._expects_delayed_rows |= rescan or after > 0
        super().wake(after, rescan)

    async def _seconds_until_due(self) -> float | None:
        self._expects_delayed_rows = False  # until the result is passed to `wake`
        try:
            return await super()._seconds_until_due()
        except BrokerError:
            self._expects_delayed_rows = True
            raise

    async def _after_claim(self, claimed: Claimed[TableRow]) -> None:
        """Plan the next claim, unless this claim has emptied the queue and the `QueuePoller` can find new rows more
        cheaply.
        """
        is_empty = claimed.is_last and self._timing.is_caught_up and self.rows.has_listed_all
        if not (self._relies_on_poller and is_empty) or self._expects_delayed_rows:
            await super()._after_claim(claimed)

    async def _may_claim(self) -> bool:
        """Return whether a claim may start now. During a cooldown, store the released rows, wait, and return False."""
        if (cooldown := self._cooldown_until - time.monotonic()) > 0:
            await self._flush_requeued()
            await self._wait_for_wakeup(asyncio.get_running_loop().time() + cooldown)
            return False
        return await super()._may_claim()

    async def _claim(self, limit: int, max_bytes: int) -> Claimed[TableRow]:
        """Claim rows. After a slow claim that has only passed over other keys, start a cooldown.

        The cooldown lasts four times as long as the claim, and at most a second. Otherwise claims that only read the
        backlog of skipped keys would keep the database busy.
        """
        started_at = time.monotonic()
        claimed = await super()._claim(limit, max_bytes)
        if (
            self.rows.skipped_keys
            and not claimed.found_rows
            and (elapsed := time.monotonic() - started_at) > _SLOW_CLAIM_SECONDS
        ):
            self._cooldown_until = time.monotonic() + min(4 * elapsed, 1.0)
        return claimed

    def transaction(self, deliveries: Sequence[Delivery]) -> SqlUnit:
        """See `Source.transaction`."""
        self._check_open()
        return _HandlerTransaction(self, cast("Sequence[TableRow]", deliveries))
