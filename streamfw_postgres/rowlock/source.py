"""The source that claims a queue's rows by row locks: an open transaction holds them until their outcomes are
committed.

A few connections (by default two) take turns. While the rows of one claim are handled, the next claim is under way.
`settle` records the outcomes. When the last row of a claim is settled, one commit writes all of them and begins the
connection's next transaction ("commit and chain"). If there is nothing to claim, no new transaction begins, because an
open one would keep table locks and show up in monitoring.

The connections borrow their sessions from the process's pool while they have a transaction. If `pool_size` sessions are
lent already, rows are claimed by lease instead, so no queue waits for another. A *lease* is an expiry that is written
into the row and renewed, and `QueueSource` implements it.

A claim ends after one second at the latest. Unfinished rows then get a lease in the same commit. Some rows are released
at once and claimed again by lease: rows with large bodies, and *suspects*, which may have crashed a process.

If a connection is lost, its rows are lost at that moment. Their deliveries are marked as lost, and uncommitted outcomes
have no effect, so another process handles the messages again.

With transactional handlers, each row is a claim of its own, on a connection of the handlers' pool. The handler runs in
the transaction that locks the row (see `transaction`). There are as many such claims as workers, and they are not
limited to one second.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import cast

from streamfw.broker import Delivery, Settlement, Subscription, UnitOfWork
from streamfw.brokerkit.leases.claims import Claimed
from streamfw.brokerkit.leases.source import TableTraits
from streamfw.brokerkit.leases.term import term_of
from streamfw.errors import SettleError
from streamfw_postgres.consume.claiming import Claimer
from streamfw_postgres.consume.deliveries import PostgresDelivery
from streamfw_postgres.consume.group import QueueGroup
from streamfw_postgres.consume.host import SourceHost
from streamfw_postgres.consume.queue_source import ClaimForm, QueueSource, has_limit_by_key
from streamfw_postgres.consume.settling import MessageTable
from streamfw_postgres.sessions.pool import is_ended
from streamfw_postgres.sessions.settings import statement_settings_sql
from streamfw_postgres.store.scripts import Statement

from .attempt_journal import AttemptJournal
from .commit import ClaimCommit
from .locked_claims import HandlerClaimConnection, LockedClaim
from .locker import RowLocker
from .open_claims import OpenClaims
from .statements import LockStatements
from .transaction import LeasedTransaction, LockedTransaction

# Seconds that a claim's session may be idle, at least. This is far more than its end should take.
MIN_IDLE_TIMEOUT = 5.0


class RowLockSource(QueueSource):
    """One subscription to a queue, in the row lock form.

    `locker` makes its claims, and `open_claims` ends them. They use up to `connection_count` connections, unless the
    handlers run in them. The base classes decide when to claim, and they claim, renew and settle the rows that need a
    lease. `lease` is the user's option, in seconds.
    """

    leases_before_handling = False
    """True once a handler has committed or rolled back its claim's transaction itself, which lost the outcome.

    From then on, rows get a lease before their handler starts.
    """

    def __init__(
        self, host: SourceHost, subscription: Subscription, consumer: int, lease: float, connection_count: int
    ) -> None:
        group = QueueGroup(host, subscription, consumer)
        statements = LockStatements(host.settings.schema, group.history)
        # A lock leaves no trace in its row. So a limit on attempts needs a journal, which counts the deliveries of
        # crashed claims.
        journal = None
        if subscription.attempts is not None:
            journal = AttemptJournal(group.settle_connection, statements, consumer)
        term = term_of(lease)
        messages = MessageTable(group, term)
        form = ClaimForm(
            lease=term,
            owns_keys=has_limit_by_key(subscription),  # this form refuses an order
            messages=messages,
            table=messages,
            traits=TableTraits(),
            new_claimer=partial(Claimer, fold_journal=None if journal is None else journal.fold),
        )
        super().__init__(group, form)

        committer = ClaimCommit(group.sql, statements, journal, subscription.dead_letter, term)
        self.open_claims = OpenClaims(self, committer, self._claimer, messages, self._outcomes, self._locks_lost)
        self.locker = RowLocker(host, subscription, statements, self.open_claims, self._claimer, self._cursors)
        if not self.locker.is_for_handlers:
            self.open_claims.add_connections(host.sessions, connection_count, max(lease, MIN_IDLE_TIMEOUT))

    @property
    def sent(self) -> int:
        """The number of statements sent on its connections, without handlers' transactions."""
        return super().sent + sum(holder.borrowed.statements for holder in self.open_claims.connections.all)

    async def _claim(self, limit: int, max_bytes: int) -> Claimed[PostgresDelivery]:
        """Claim by row locks if possible, and otherwise by lease."""
        self.open_claims.committer.check_writable()
        if not self._claimer.in_crash_recovery:
            claimed = await self.locker.claim(limit, max_bytes)
            if claimed is not None:
                return claimed
        # Claim by lease: for suspects, rows beyond their attempts and large bodies, or if no session is free. First
        # count the deliveries of crashed claims, so that the attempts are right.
        if self.open_claims.journal is not None:
            await self.open_claims.journal.fold()
        return await self._claimer.claim(limit, max_bytes)

    async def _on_queue_empty(self) -> None:
        await self.open_claims.connections.end_idle_transactions()

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[SettleError]:
        """See `Source.settle`. Settlements are durable when their claim has ended: when its last row is settled, or
        after one second. For rows with a lease, they are durable when this returns."""
        self._check_open()
        self.open_claims.committer.check_writable()
        self.in_flight.settling = settlements
        # `late` has the settlements whose claim has already ended.
        late = self.open_claims.record(settlements)
        errors = await self.open_claims.settle_late(late) if late else ()
        self._record_settled()
        if self._claimer.in_crash_recovery:
            self._after_settling()
        self._wake_for_returned()
        return errors

    def _locks_lost(self) -> None:
        """Scan the queue from its beginning again, because the rows of a lost claim are free."""
        self._cursors.clear()
        self._timing.tick_now()

    def _check_leases(self) -> None:
        """Also give up the claims whose sessions the server may have ended for being idle.

        A process that was suspended may not have noticed that yet.
        """
        self.open_claims.lose_expired()
        super()._check_leases()

    def _on_dropped(self, deliveries: Sequence[PostgresDelivery]) -> None:
        """Handle lost deliveries whose handlers had not started.

        Rows that were locked are already free. The journal only has to know that they do not count as delivered.
        """
        locked_ids = [delivery.id for delivery in deliveries if type(delivery.claim) is LockedClaim]
        if self.open_claims.journal is not None:
            self.open_claims.journal.unstarted_ids.update(locked_ids)
        super()._on_dropped([delivery for delivery in deliveries if type(delivery.claim) is not LockedClaim])

    async def commit_finished(self) -> None:
        """End all claims, because their settlements are durable only then."""
        await self.open_claims.end_all()

    def transaction(self, deliveries: Sequence[Delivery]) -> AbstractAsyncContextManager[UnitOfWork]:
        """See `Source.transaction`. If a row has its own claim, the handler uses that transaction. Otherwise the rows
        are leased first."""
        self._check_open()
        rows = cast("Sequence[PostgresDelivery]", deliveries)
        claim = rows[0].claim if self.locker.is_for_handlers and not self.leases_before_handling else None
        if type(claim) is LockedClaim and claim.is_open and isinstance(claim.holder, HandlerClaimConnection):
            return MessageTransaction(self, rows[0], claim, claim.holder)
        return LeasedTransaction(
            self, self._facts, self.pool, self.transaction_publisher(), rows, self.open_claims.convert_to_leases
        )

    def _stop_claiming(self) -> None:
        super()._stop_claiming()
        self.open_claims.connections.stop()

    async def flush(self, deadline: float) -> None:
        """See `Source.flush`. Ends all claims, and unfinished rows get a lease."""
        self._check_open()
        try:
            async with asyncio.timeout_at(deadline):
                await self.open_claims.end_all()
        except TimeoutError:
            pass

    async def _release_all(self) -> None:
        had_claims = bool(self.open_claims.claims)
        interrupted = [row.id for row in self.in_flight.rows.values() if row.interrupted]
        await self.open_claims.end_all(release=True)
        await super()._release_all()
        if interrupted:
            await self._group.settle_connection.count(self.locker.sql.mark_interrupted, interrupted)
        if had_claims:
            self.notify_others()

    async def _disconnect(self) -> None:
        await super()._disconnect()
        await self.open_claims.disconnect()

    async def _register(self) -> None:
        await super()._register()
        if self.open_claims.journal is not None:
            self.open_claims.journal.consumer = self._group.consumer


class MessageTransaction(LockedTransaction):
    """The transaction that locks one row of the standard table."""

    def __init__(
        self, source: RowLockSource, delivery: PostgresDelivery, claim: LockedClaim, holder: HandlerClaimConnection
    ) -> None:
        super().__init__(source, source.transaction_publisher(), [delivery], claim, holder)
        self._lock_source = source
        self._delivery = delivery

    def _ack_statements(self) -> list[Statement]:
        removal = self._lock_source.open_claims.committer.delete_statement(self._claim, [self._delivery.id])
        return [statement_settings_sql(), removal]

    def _on_lost_before_start(self) -> None:
        self._lock_source.open_claims.mark_void(self._claim)

    async def _on_committed(self) -> None:
        self._lock_source.open_claims.record_handler_commit(self._claim, self._delivery)

    async def _on_rolled_back(self) -> None:
        # The connection is alive but has no transaction, so the handler has sent `commit` or `rollback` itself.
        was_ended_by_handler = not is_ended(self.connection) and not self.connection.is_in_transaction()
        self._lock_source.leases_before_handling |= was_ended_by_handler
        self._lock_source.open_claims.lose(self._claim)
        await self._holder.drop()
