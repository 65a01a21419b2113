"""The claims that hold row locks: records their outcomes, and commits or loses them; see `source`."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from typing import cast

from streamfw.broker import Settlement
from streamfw.brokerkit.leases.outcomes import Outcomes, lease_lost
from streamfw.brokerkit.leases.rows import Claim
from streamfw.brokerkit.leases.source import TableSource
from streamfw.brokerkit.leases.table import BACK, DEFER, DONE, RETRY, ending
from streamfw.contracts.supervisor import supervisor_of
from streamfw.errors import BrokerError, SettleError
from streamfw.outcome import ACK, RELEASE
from streamfw_postgres.consume.claiming import Claimer
from streamfw_postgres.consume.deliveries import PostgresDelivery
from streamfw_postgres.consume.settling import MessageTable
from streamfw_postgres.queue import LONGEST_CLAIM, history_of
from streamfw_postgres.sessions.shared import BorrowedConnection, SessionPool

from .commit import ClaimCommit
from .locked_claims import Anyone, ClaimConnections, HandlerClaimConnection, LockedClaim, NotAcked, OwnClaimConnection

log = logging.getLogger("streamfw.postgres")


class HeldClaims:
    """The open `claims` of one source, and its `connections` for them. `locks_lost` is called after a lost claim."""

    def __init__(
        self,
        source: TableSource[PostgresDelivery],
        commit: ClaimCommit,
        claimer: Claimer,
        messages: MessageTable,
        outcomes: Outcomes[PostgresDelivery],
        locks_lost: Callable[[], None],
    ) -> None:
        self._source = source
        self._claimer = claimer
        self._messages = messages
        self._outcomes = outcomes
        self._locks_lost = locks_lost
        self._ends = supervisor_of(source).child()
        self.commit = commit
        self.journal = commit.journal
        self.claims: set[LockedClaim] = set()
        self.connections = ClaimConnections()

    def add_connections(self, pool: SessionPool, count: int, longest_idle: float) -> None:
        """Add connections that borrow their sessions from `pool`."""
        # A claim ends within a second, unless the process is suspended or its event loop is blocked. Its kernel still
        # answers keepalives then, so the server has to end the session to release the rows.
        session = {"idle_in_transaction_session_timeout": f"{longest_idle:.0f}s"}
        for _ in range(count):
            borrowed = BorrowedConnection(f"holding rows of {self._source.name!r}", pool, session)
            self.connections.add(OwnClaimConnection(borrowed, self.lose, self.commit.statements, longest_idle))

    def add(self, claim: LockedClaim, batch: list[PostgresDelivery]) -> None:
        """Hold a claim until its rows are settled. Only a handler's own may last longer than `LONGEST_CLAIM`."""
        claim.count = len(batch)
        claim.names = {d.id: (d.message_id, d.timestamp) for d in batch}
        self.connections.busy = True
        self._source.out.add(batch)
        self.claims.add(claim)
        if isinstance(claim.holder, OwnClaimConnection):
            claim.timer = asyncio.get_running_loop().call_later(LONGEST_CLAIM, self._conclude_if_open, claim)

    def void(self, claim: LockedClaim) -> None:
        """Note that no handler has seen this claim, so its journal entry does not count."""
        if self.journal is not None:
            self.journal.void.add(claim.entry)

    def record(self, settlements: Sequence[Settlement]) -> list[Settlement]:
        """Record the outcomes. Return the settlements whose claim is over."""
        pop = self._source.out.rows.pop
        late: list[Settlement] = []
        with_released: set[LockedClaim] = set()
        for settlement in settlements:
            delivery = cast(PostgresDelivery, settlement.delivery)
            claim = delivery.claim
            if type(claim) is not LockedClaim or not claim.open:
                late.append(settlement)
            elif pop(delivery.id, None) is not None:  # otherwise it was recorded before
                if settlement.outcome is ACK:
                    claim.finished.append(delivery.id)
                else:
                    self._record_not_acked(claim, delivery, settlement)
                    if settlement.outcome is RELEASE:
                        with_released.add(claim)
                claim.count -= 1
                if not claim.count:
                    self._conclude_soon(claim)
        for claim in with_released:  # others can have these rows only after the commit
            self._conclude_if_open(claim)
        return late

    def _record_not_acked(self, claim: LockedClaim, delivery: PostgresDelivery, settlement: Settlement) -> None:
        end = ending(delivery, settlement.outcome, self._source.subscription.dead_letter is not None)
        headers = self._messages.headers(end)
        if end.kind == DONE and history_of(self._source.subscription) is None:
            claim.finished.append(delivery.id)
            return
        now = asyncio.get_running_loop().time()
        claim.not_acked.append(NotAcked(delivery.id, delivery.priority, end.kind, end.after, now, headers))

    async def settle_late(self, late: list[Settlement]) -> Sequence[SettleError]:
        """Settle rows whose claim is over: they have a lease, or are lost."""
        leased: list[Settlement] = []
        errors: list[SettleError] = []
        handled: list[PostgresDelivery] = []
        for settlement in late:
            delivery = cast(PostgresDelivery, settlement.delivery)
            claim = delivery.claim
            if type(claim) is LockedClaim:
                if not claim.over.is_set():
                    await claim.over.wait()  # wait for a commit, not for a delivery
                if claim.lost:
                    if settlement.outcome is ACK:
                        handled.append(delivery)
                    else:
                        errors.append(lease_lost(delivery))
                    continue
            leased.append(settlement)
        if leased:
            errors += await self._outcomes.settle(leased)
        return [*errors, *await self._outcomes.end_late(handled)]

    def _conclude_if_open(self, claim: LockedClaim) -> None:
        if claim.open:
            self._conclude_soon(claim)

    def _conclude_soon(self, claim: LockedClaim, give_back: bool = False) -> None:
        """End a claim in a new task, because `settle` does not wait for commits."""
        claim.close()
        self._ends.spawn("ending a claim", self.conclude(claim, give_back))

    async def conclude(self, claim: LockedClaim, give_back: bool = False) -> None:
        """Write the outcomes and commit. Unfinished rows get a lease, or are released."""
        claim.close()
        if claim.lost:
            return
        unfinished = self._open_rows_of(claim) if claim.count else []
        leased = [] if give_back else [d.id for d in unfinished]
        lease = Claim(claim.token, asyncio.get_running_loop().time() + self.commit.lease) if leased else None
        begins_next = self.connections.busy and not unfinished and not self.connections.is_stopped

        async def write(connection: Anyone) -> int:
            return await self.commit.write(connection, claim, leased)

        try:
            await claim.holder.end(claim, write, chain=begins_next)
        except BrokerError as error:
            self._commit_failed(claim, lease, error)
        except BaseException:
            self.lose(claim)
            raise
        else:
            self._after_commit(claim, lease, unfinished)
        finally:
            self.over(claim)
        self._claimer.returned()
        if unfinished or not self.connections.busy:
            await self.connections.rest()

    def _open_rows_of(self, claim: LockedClaim) -> list[PostgresDelivery]:
        return [d for d in self._source.out.rows.values() if d.claim is claim]

    def _commit_failed(self, claim: LockedClaim, lease: Claim | None, error: BrokerError) -> None:
        """Lose a claim. If only the answer was lost, its unfinished rows have `lease`, and have to be given back."""
        log.warning("%r: a claim could not be ended: %s", self._source, error)
        if not error.transient:
            self.commit.refusal = error
        if lease is not None and self._messages.failure(error) == "cut":
            self._claimer.unanswered.note(lease)
        self.lose(claim)

    def _after_commit(self, claim: LockedClaim, lease: Claim | None, unfinished: list[PostgresDelivery]) -> None:
        """Note where the rows of a claim are now. Without a `lease`, the unfinished ones were released."""
        if lease is not None:
            for delivery in unfinished:
                delivery.claim = lease
        elif unfinished:
            self._source.out.remove([d.id for d in unfinished])
        for row in claim.not_acked:
            if row.kind in (RETRY, BACK, DEFER):
                # The row may be stored as due later, even if the pause is over by now. Then it needs a tick.
                pause = max(0.001, row.pause_left(asyncio.get_running_loop().time())) if row.after else 0.0
                self._outcomes.returned(row.priority, row.id, row.kind, pause)
        self.ended(claim)

    def ended(self, claim: LockedClaim) -> None:
        """Called when a claim was committed."""

    def over(self, claim: LockedClaim) -> None:
        """Note that a claim's transaction has ended, so its connection is free. May be called more than once."""
        if not claim.over.is_set():
            claim.close()
            claim.over.set()
            self.claims.discard(claim)
            self.connections.give_back(claim.holder)

    def lose(self, claim: LockedClaim) -> None:
        """Note that the connection of a claim was lost. Its rows are free, and its outcomes have no effect."""
        if claim.lost or claim.over.is_set():
            return
        claim.lost = True
        claim.close()
        if claim not in self.claims:  # no handler has seen it
            return
        rest = self._open_rows_of(claim)
        if self._outcomes.ends_late:
            self._outcomes.late.add({row_id: claim.names[row_id] for row_id in claim.finished})
        if claim.not_acked:
            text = "%r: the retries and dead letters of %d messages were lost with their connection"
            log.warning(text, self._source, len(claim.not_acked))
        if self.journal is not None:
            self.journal.cut.add(claim.entry)
        self.over(claim)
        self._source.lost(self._source.out.lose(rest))
        self._locks_lost()

    def lose_lapsed(self) -> None:
        """Lose the claims whose sessions the server may have ended."""
        now = time.monotonic()
        for claim in [claim for claim in self.claims if claim.until < now]:
            if isinstance(claim.holder, OwnClaimConnection):
                claim.holder.role.terminate()
            self.lose(claim)

    async def end_all(self, give_back: bool = False) -> None:
        """End all claims except those of running transactional handlers, and wait for it."""
        for claim in list(self.claims):
            if claim.open and not (isinstance(claim.holder, HandlerClaimConnection) and claim.holder.entered):
                self._conclude_soon(claim, give_back)
        await self._ends.wait()

    async def lease(self, deliveries: Sequence[PostgresDelivery]) -> None:
        """End the claims of these rows, so that they have a lease or are lost."""
        for claim in {id(d.claim): d.claim for d in deliveries}.values():
            if type(claim) is LockedClaim:
                self._conclude_if_open(claim)
                await claim.over.wait()

    def committed(self, claim: LockedClaim, delivery: PostgresDelivery) -> None:
        """Note that a handler's transaction has removed its row."""
        claim.close()
        claim.finished.append(delivery.id)
        self.ended(claim)
        self.over(claim)
        self._source.settled([delivery.id])

    async def disconnect(self) -> None:
        """Lose the remaining claims, and close their connections."""
        for claim in list(self.claims):  # a handler that did not finish, or a server that does not answer
            self.lose(claim)
            await claim.holder.drop()
        await asyncio.gather(*(holder.role.close() for holder in self.connections.all))
