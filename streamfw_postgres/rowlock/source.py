"""Source for the row lock form: an open transaction holds the claimed rows until their outcomes are committed.

Theory of operation
    A few connections (by default two) take turns. While the rows of one claim are handled, the next claim is under way.
    `settle` records the outcomes. When the last row of a claim is settled, one commit writes all of them and begins the
    connection's next transaction ("commit and chain"). If there is nothing to claim, no new transaction begins, because
    an open one would keep table locks and show up in monitoring. The connections are borrowed from the process for that
    time. If `pool_size` of them are lent already, rows are claimed by lease, so no queue waits for another.

    A claim ends after one second at the latest. Unfinished rows then get a lease in the same commit, and continue like
    rows of the lease form. Rows that need care (suspects, large bodies) are released and claimed again by lease.

    If a connection is lost, its rows are lost at that moment. Their deliveries are marked as lost, and uncommitted
    outcomes have no effect, so another process handles the messages again.

    With transactional handlers, each row is a claim of its own, on a connection of the handlers' pool. The handler runs
    in the transaction that locks the row (see `transaction`). There are as many such claims as workers, and they are
    not limited to one second.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager
from typing import cast

from streamfw.broker import Delivery, Settlement, Subscription, UnitOfWork
from streamfw.brokerkit.leases.claims import Claimed
from streamfw.brokerkit.leases.term import term_of
from streamfw.errors import SettleError
from streamfw_postgres.consume.deliveries import PostgresDelivery
from streamfw_postgres.consume.host import Host
from streamfw_postgres.consume.queue_source import QueueSource
from streamfw_postgres.sessions.pool import is_ended
from streamfw_postgres.sessions.settings import statement_settings
from streamfw_postgres.store.scripts import Statement

from .attempt_journal import AttemptJournal
from .commit import ClaimCommit
from .held import HeldClaims
from .locked_claims import HandlerClaimConnection, LockedClaim
from .locking import RowLocker
from .statements import LockStatements
from .transaction import LeasedTransaction, LockedTransaction

# Seconds that a claim's session may be idle, at least. This is far more than its end should take.
IDLE = 5.0


class RowLockSource(QueueSource):
    """One subscription to a queue, in the row lock form. `locker` makes its claims, and `held` ends them."""

    leases_first = False
    """True after a handler has ended a claim, whose outcome was lost with it."""

    def __init__(
        self,
        connection: Host,
        subscription: Subscription,
        consumer: int,
        lease: float,
        statements: LockStatements,
        connections: int,
    ) -> None:
        super().__init__(connection, subscription, consumer, term_of(lease))
        if self._history is not None:
            statements = LockStatements(connection.settings.schema, self._history)
        journal = None
        if subscription.attempts is not None:
            journal = AttemptJournal(self._settles, statements, consumer)
            self._claimer.fold = journal.fold
        commit = ClaimCommit(self._sql, statements, journal, subscription.dead_letter, self._lease)
        self.held = HeldClaims(self, commit, self._claimer, self._messages, self._outcomes, self._locks_lost)
        self.locker = RowLocker(connection, subscription, statements, self.held, self._claimer, self._range_starts)
        if not self.locker.is_for_handlers:
            self.held.add_connections(connection.sessions, connections, max(lease, IDLE))

    @property
    def sent(self) -> int:
        """The number of statements sent on its connections, without handlers' transactions."""
        return super().sent + sum(holder.role.statements for holder in self.held.connections.all)

    async def _claim(self, limit: int, max_bytes: int) -> Claimed[PostgresDelivery]:
        self.held.commit.check_writable()
        if not self._claimer.cautious and (claimed := await self.locker.claim(limit, max_bytes)) is not None:
            return claimed
        # Suspects, rows beyond their attempts and large bodies are claimed by lease.
        if self.held.journal is not None:
            await self.held.journal.fold()
        return await self._claimer.claim(limit, max_bytes)

    async def _found_nothing(self) -> None:
        await self.held.connections.rest()

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[SettleError]:
        """See `Source.settle`. Settlements are durable when their claim has ended: when its last row is settled, or
        after one second. For rows with a lease, they are durable when this returns."""
        self._check_open()
        self.held.commit.check_writable()
        self._lost_rows.settling = settlements
        late = self.held.record(settlements)
        errors = await self.held.settle_late(late) if late else ()
        self._note_settled()
        if self._claimer.cautious:
            self._after_settling()
        self._wake_for_returned()
        return errors

    def _locks_lost(self) -> None:
        self._range_starts.clear()
        self._timing.locks_lost()

    def _lose_what_lapsed(self) -> None:
        """See `QueueSource._lose_what_lapsed`. The server ends idle sessions, and a process that was suspended may not
        know it yet."""
        self.held.lose_lapsed()
        super()._lose_what_lapsed()

    def _dropped(self, deliveries: Sequence[PostgresDelivery]) -> None:
        """See `QueueSource._dropped`. Locked rows are already free, and only their journal entry counts."""
        held = [delivery.id for delivery in deliveries if type(delivery.claim) is LockedClaim]
        if self.held.journal is not None:
            self.held.journal.unbegun.update(held)
        super()._dropped([delivery for delivery in deliveries if type(delivery.claim) is not LockedClaim])

    async def commit_finished(self) -> None:
        """End all claims, because their settlements are durable only then."""
        await self.held.end_all()

    def transaction(self, deliveries: Sequence[Delivery]) -> AbstractAsyncContextManager[UnitOfWork]:
        """See `Source.transaction`. If a row has its own claim, the handler uses that transaction. Otherwise the rows
        are leased first."""
        self._check_open()
        rows = cast("Sequence[PostgresDelivery]", deliveries)
        claim = rows[0].claim if self.locker.is_for_handlers and not self.leases_first else None
        if type(claim) is LockedClaim and claim.open and isinstance(claim.holder, HandlerClaimConnection):
            return MessageTransaction(self, rows[0], claim, claim.holder)
        return LeasedTransaction(self, self._facts, self.pool, self.transaction_publisher(), rows, self.held.lease)

    def _end(self) -> None:
        super()._end()
        self.held.connections.stop()

    async def flush(self, deadline: float) -> None:
        """See `Source.flush`. Ends all claims, and unfinished rows get a lease."""
        self._check_open()
        try:
            async with asyncio.timeout_at(deadline):
                await self.held.end_all()
        except TimeoutError:
            pass

    async def _give_back(self) -> None:
        some = bool(self.held.claims)
        interrupted = [row.id for row in self.out.rows.values() if row.interrupted]
        await self.held.end_all(give_back=True)
        await super()._give_back()
        if interrupted:
            await self._settles.count(self.locker.sql.interrupted, interrupted)
        if some:
            self._connection.available(self.subscription.name)

    async def _disconnect(self) -> None:
        await super()._disconnect()
        await self.held.disconnect()

    async def _register(self) -> None:
        await super()._register()
        if self.held.journal is not None:
            self.held.journal.consumer = self._claimer.consumer


class MessageTransaction(LockedTransaction):
    """The transaction that locks one row of the standard table."""

    def __init__(
        self, source: RowLockSource, delivery: PostgresDelivery, claim: LockedClaim, holder: HandlerClaimConnection
    ) -> None:
        super().__init__(source, source.transaction_publisher(), [delivery], claim, holder)
        self._locks = source
        self._delivery = delivery

    def _ending(self) -> list[Statement]:
        removal = self._locks.held.commit.removal(self._claim, [self._delivery.id])
        return [statement_settings(), removal]

    def _not_begun(self) -> None:
        self._locks.held.void(self._claim)

    async def _committed(self) -> None:
        self._locks.held.committed(self._claim, self._delivery)

    async def _free(self) -> None:
        by_handler = not is_ended(self.connection) and not self.connection.is_in_transaction()
        self._locks.leases_first |= by_handler
        self._locks.held.lose(self._claim)
        await self._holder.drop()
