"""Claims rows by locking them in a transaction; see `source`."""

from __future__ import annotations

import asyncio
import time

import asyncpg

from streamfw.broker import Subscription
from streamfw.brokerkit.leases.claims import Claimed
from streamfw.errors import BrokerUnavailable
from streamfw_postgres.consume.claiming import Claimer, by_priority
from streamfw_postgres.consume.deliveries import PostgresDelivery
from streamfw_postgres.consume.host import Host
from streamfw_postgres.consume.range_starts import RangeStarts
from streamfw_postgres.schema.headers import ASKING

from .attempt_journal import AttemptJournal, entry_token
from .held import HeldClaims
from .locked_claims import ClaimConnection, HandlerClaimConnection, LockedClaim, nothing
from .statements import LockStatements

# Places in the record of a locked row.
_ID = 0
_ATTEMPT = 1
_RECOVERED = 2
_BODY = 8
_TRANSACTION = 9


class RowLocker:
    """Makes the claims of one source. `is_for_handlers`: each handler runs in the transaction that locks its row."""

    def __init__(
        self,
        host: Host,
        subscription: Subscription,
        sql: LockStatements,
        held: HeldClaims,
        claimer: Claimer,
        range_starts: RangeStarts,
    ) -> None:
        self._host = host
        self._subscription = subscription
        self.sql = sql
        self._held = held
        self._connections = held.connections
        self._claimer = claimer
        self._range_starts = range_starts
        self._probes = 1  # claims for handlers that are sent at once
        # A batch is one transaction over rows of several claims, so its rows are leased first.
        # Serializable claims would conflict with each other, because each reads the rows of the others.
        needs_leases = subscription.batch is not None or host.pool.isolation == "serializable"
        self.is_for_handlers = subscription.transactional and not needs_leases

    async def claim(self, limit: int, max_bytes: int) -> Claimed[PostgresDelivery] | None:
        """Wait for a free connection or worker, and claim. Return None if the source has to claim by lease."""
        if not await self._connections.wait(self._has_idle_worker if self.is_for_handlers else None):
            return Claimed([], some=False)  # the source was stopped
        if self.is_for_handlers:
            return await self._claim_for_handlers(limit, max_bytes)
        if self._may_borrow():
            return await self._claim_on(self._connections.take(), limit, max_bytes)
        return None

    def _may_borrow(self) -> bool:
        most = max(self._host.settings.pool_size, len(self._connections.all))
        return self._host.sessions.lent < most or self._connections.next_has_session

    def _has_idle_worker(self) -> bool:
        return len(self._held.claims) < self._subscription.workers

    async def _claim_for_handlers(self, limit: int, max_bytes: int) -> Claimed[PostgresDelivery] | None:
        """Claim one row for each idle worker. Start with few claims, and double their number while all of them find a
        row."""
        probes = min(self._probes, limit, self._subscription.workers - len(self._held.claims))
        holders = [HandlerClaimConnection(self._host.pool, self._held.lose) for _ in range(probes)]
        found = await asyncio.gather(*(self._claim_on(h, 1, max_bytes) for h in holders), return_exceptions=True)
        claims = [one for one in found if isinstance(one, Claimed)]
        deliveries = [delivery for one in claims for delivery in one.deliveries]
        if not deliveries:
            if errors := [one for one in found if isinstance(one, BaseException)]:
                raise errors[0]
            if None in found:
                return None
        self._probes = 2 * probes if len(deliveries) == probes else 1
        return Claimed(deliveries, some=any(one.some for one in claims))

    async def _claim_on(self, holder: ClaimConnection, limit: int, max_bytes: int) -> Claimed[PostgresDelivery] | None:
        """Claim once with row locks. Rows that are not delivered are released. Return None if some of them need
        care."""
        want, inline = self._claimer.budget(limit, max_bytes)
        journal = self._held.journal
        claim = LockedClaim(holder, time.monotonic() + holder.longest_idle)
        holder.claim = claim
        try:
            rows = await self._locked(holder, want, inline)
            if not rows or self._connections.is_stopped or self._needs_care(rows, holder):
                await holder.end(claim, nothing)
            elif journal and not await self._write_entry(journal, claim, rows):
                await self._held.conclude(claim)  # before folding, which skips locked rows
                await journal.fold_after_refusal()
                return Claimed([])
            elif claim.lost or time.monotonic() >= claim.until:
                self._held.void(claim)
                raise BrokerUnavailable("Postgres: the connection of a claim was lost before its first handler began")
            else:
                batch = self._delivered(rows, claim)
                self._held.add(claim, batch)
                self._claimer.learn(batch)
                self._claimer.claimed(batch, {d.priority for d in batch}, len(batch) == want)
                return Claimed(batch, last=len(batch) < want)
        except BaseException as error:
            self._held.over(claim)
            await holder.drop()
            if isinstance(error.__cause__, asyncpg.SerializationError):
                return Claimed([])  # a handler's transaction with a stricter isolation=; the next one sees the change
            raise
        self._held.over(claim)
        if rows and not self._connections.is_stopped:
            return None
        self._range_starts.short()
        await self._connections.rest()
        return Claimed([], some=False)

    async def _write_entry(self, journal: AttemptJournal, claim: LockedClaim, rows: list[asyncpg.Record]) -> bool:
        """List the rows of a claim in the journal. Return False if the crash of an earlier claim is not counted yet."""
        ids = [row[_ID] for row in rows]
        transaction = rows[0][_TRANSACTION]
        claim.entry = entry_token(ids, transaction)
        return await journal.admit(claim.entry, transaction, ids, self._subscription)

    async def _locked(self, holder: ClaimConnection, want: int, inline: int) -> list[asyncpg.Record]:
        sql = self.sql.claim if self._held.journal is None else self.sql.claim_for_journal
        now = asyncio.get_running_loop().time()
        spared = list(self._claimer.spared())
        return await holder.fetch(sql, self._claimer.consumer, want, inline, *self._range_starts.ranges(now), spared)

    def _needs_care(self, rows: list[asyncpg.Record], holder: ClaimConnection) -> bool:
        attempts = self._subscription.attempts
        if None in [r[_BODY] for r in rows]:  # too large for the claim
            return True
        # A row beyond its attempts may break the transaction that holds it, so it is settled with a lease.
        if attempts is not None and max([r[_ATTEMPT] for r in rows]) > attempts:
            return True
        # A time limit of the role ends the transaction that would store the pause of a retry, or the dead letter.
        if holder.limits and attempts is not None and rows[0][_ATTEMPT] >= min(2, attempts):
            return True
        return bool(max([r[_RECOVERED] for r in rows]))  # it was in a process that died

    def _delivered(self, rows: list[asyncpg.Record], claim: LockedClaim) -> list[PostgresDelivery]:
        name = self._subscription.name
        batch = [
            PostgresDelivery(
                name=name, body=b, message_id=m, key=k, attempt=a, timestamp=t, raw_headers=h,
                id=i, claim=claim, priority=p, may_ask=h is not None and ASKING in h, stored_headers=h,
            )
            for i, a, _, p, t, m, k, h, b, _ in rows
        ]  # fmt: skip
        batch.sort(key=by_priority)  # joins have no defined order
        return batch
