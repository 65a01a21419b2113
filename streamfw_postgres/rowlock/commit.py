"""Writes the outcomes of a claim at its end, before the commit."""

from __future__ import annotations

import asyncio

from streamfw.brokerkit.leases.table import DEAD
from streamfw.errors import BrokerError
from streamfw_postgres.consume.statements import Statements

from .attempt_journal import AttemptJournal
from .locked_claims import Anyone, LockedClaim, NotAcked
from .statements import LockStatements


class ClaimCommit:
    """Writes the outcomes for one source."""

    def __init__(
        self,
        statements: Statements,
        locks: LockStatements,
        journal: AttemptJournal | None,
        dead_letter: str | None,
        lease: float,
    ) -> None:
        self._sql = statements
        self._locks = locks
        self.journal = journal
        self._dead_letter = dead_letter
        self.lease = lease
        done = locks.done if journal is None else locks.done_noted
        self.statements = (done, locks.lease, locks.not_acked, statements.ensure_queue)
        self.refusal: BrokerError | None = None

    def check_writable(self) -> None:
        """Raise the error that has refused the end of a claim, because it would be refused again."""
        if self.refusal is not None:
            raise self.refusal

    async def write(self, connection: Anyone, claim: LockedClaim, leased: list[int]) -> int:
        """Write all outcomes, and a lease for unfinished rows. Return the number of statements."""
        sent = await self._settle_others(connection, claim.not_acked) if claim.not_acked else 0
        if leased:
            await connection.execute(self._locks.lease, leased, claim.token, self.lease)
            sent += 1
        return sent + await self.done(connection, claim, claim.finished)

    async def done(self, connection: Anyone, claim: LockedClaim, ids: list[int]) -> int:
        """Remove these rows of a claim, and its journal entry."""
        if self.journal is None and not ids:
            return 0
        sql, values = self.removal(claim, ids)
        await connection.execute(sql, *values)
        return 1

    def removal(self, claim: LockedClaim, ids: list[int]) -> tuple[str, tuple[object, ...]]:
        """Return the statement of `done`, with its values."""
        if self.journal is None:
            return self._locks.done, (ids,)
        return self._locks.done_noted, (ids, self.journal.consumer, claim.entry)

    async def _settle_others(self, connection: Anyone, not_acked: list[NotAcked]) -> int:
        now = asyncio.get_running_loop().time()
        for again in (False, True):
            columns = (
                [row.id for row in not_acked],
                [0] * len(not_acked),
                [row.kind for row in not_acked],
                [row.pause_left(now) for row in not_acked],
                [row.headers for row in not_acked],
            )
            done = set(await connection.fetchval(self._locks.not_acked, *columns, self._dead_letter))
            not_acked = [row for row in not_acked if row.id not in done and row.kind == DEAD]
            if not not_acked or again:
                break  # rows whose dead letter queue is still unknown stay unchanged, and are delivered again
            await connection.execute(self._sql.ensure_queue, self._dead_letter)
        return 1 + 2 * again
