"""The statements by which a source renews and settles rows of the standard table."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence

from streamfw.broker import Subscription
from streamfw.brokerkit.ages import due_since
from streamfw.brokerkit.leases.rows import RowId, Version
from streamfw.brokerkit.leases.table import BACK, DEAD, Ending, Failure, letter_headers, retry_headers
from streamfw.deprecated.imports import keep_names
from streamfw.errors import BrokerError
from streamfw.outcome import ACK, RELEASE
from streamfw_postgres.errors import is_locked
from streamfw_postgres.schema import headers
from streamfw_postgres.sessions.dedicated import Cut, DedicatedConnection

from .deliveries import PostgresDelivery
from .statements import Statements
from .upkeep import Upkeep

__all__ = ["LOCK_TIMEOUT", "MessageTable"]

LOCK_TIMEOUT = 1.0
"""Seconds that a settlement waits for a row that another session has locked. After that, the others are settled without
it."""


class MessageTable:
    """See `Table`. `member`: consumer id and token of an ordered source, which each settlement checks."""

    log = logging.getLogger("streamfw.postgres")

    def __init__(
        self,
        role: DedicatedConnection,
        claims: DedicatedConnection,
        upkeep: Upkeep,
        statements: Statements,
        subscription: Subscription,
        lease: float,
    ) -> None:
        self._role = role
        self._claims = claims
        self._upkeep = upkeep
        self._sql = statements
        self._lease = lease
        upkeep.role.serve(lease)
        self._group = subscription.group
        self._dead_letter = subscription.dead_letter
        self.member: tuple[int, int] | None = None
        self.holder: tuple[int, int] | None = None
        """The first arguments of `Statements.put_back`, for a source that holds keys."""
        self.batched_ack: Callable[[Sequence[PostgresDelivery], tuple[int, ...]], Awaitable[int | None]] | None = None
        """Takes acknowledgements along with claims, while the source has no backlog."""

    async def renew(self, rows: Sequence[PostgresDelivery]) -> Collection[RowId]:
        return await self._upkeep.renew(rows, self._lease)

    async def ours(self, rows: Sequence[PostgresDelivery]) -> Collection[RowId]:
        return {r[0] for r in await self._role.fetch(self._sql.ours, *_claimed(rows), timeout=self._lease / 4)}

    async def mark(self, row: PostgresDelivery, recovered: int) -> None:
        await self._role.count(self._sql.mark, row.id, row.claim.token, recovered)

    async def store_attempts(self, rows: Sequence[PostgresDelivery]) -> None:
        await self._role.count(self._sql.attempts, *zip(*[(d.id, d.claim.token, d.attempt) for d in rows], strict=True))

    async def end_late(self, rows: Mapping[RowId, Version]) -> tuple[int, Collection[RowId]]:
        ended, locked = await self._role.row(self._sql.end_late, list(rows), *zip(*rows.values(), strict=True))
        return ended, locked

    async def finish(self, rows: Sequence[PostgresDelivery]) -> int:
        if self.batched_ack is not None and (count := await self.batched_ack(rows, self.member or ())) is not None:
            return count
        if self.member is None:
            return await self._role.count(self._sql.ack, *_claimed(rows))
        return await self._role.count(self._sql.ack_ordered, *_claimed(rows), *self.member)

    async def write(
        self, endings: Sequence[Ending[PostgresDelivery]], timeout: float | None = None
    ) -> Collection[RowId]:
        done: set[int] = set()
        if self.holder is not None and (back := [one for one in endings if one.outcome is RELEASE]):
            done |= await self._put_back(self.holder, back, timeout)
            endings = [one for one in endings if one.outcome is not RELEASE]
        if endings:
            done |= await self._write(endings, timeout)
        if unknown := [one for one in endings if one.kind == DEAD and one.row.id not in done]:
            # The queue for dead letters may have been removed meanwhile. Lost rows stay lost.
            await self._role.fetch(self._sql.ensure_queue, self._dead_letter)
            done |= await self._write(unknown, timeout)
        return done

    async def _put_back(
        self, holder: tuple[int, int], endings: Sequence[Ending[PostgresDelivery]], timeout: float | None
    ) -> set[int]:
        rows = [
            (one.row.id, one.row.claim.token, one.row.attempt, _after(one), one.after > 0 and one.row.lane is not None)
            for one in endings
        ]
        columns = *zip(*rows, strict=True), list(map(retry_headers, endings))
        return set(await self._role.value(self._sql.put_back, *holder, *columns, timeout=timeout))

    async def _write(self, endings: Sequence[Ending[PostgresDelivery]], timeout: float | None) -> set[int]:
        rows = [(one.row.id, one.row.claim.token, one.kind, _after(one), self.headers(one)) for one in endings]
        sql = self._sql.settle_others if self.member is None else self._sql.settle_others_ordered
        columns = zip(*rows, strict=True)
        return set(await self._role.value(sql, *columns, self._dead_letter, *self.member or (), timeout=timeout))

    def headers(self, ending: Ending[PostgresDelivery]) -> bytes | None:
        """Return the last column of SETTLE_OTHERS: the headers of a letter or a retry, or a mark for the history."""
        if ending.kind == DEAD:
            return headers.encode(letter_headers(ending.row, ending.outcome, self._group, self._dead_letter))
        return b"ack" if ending.outcome is ACK else retry_headers(ending)

    async def existing(self, rows: Sequence[PostgresDelivery]) -> Collection[RowId]:
        return {r[0] for r in await self._role.fetch(self._sql.exist, [d.id for d in rows])}

    async def unlocked(self, rows: Sequence[PostgresDelivery]) -> Collection[RowId]:
        return {r[0] for r in await self._role.fetch(self._sql.unlocked, [d.id for d in rows])}

    async def sizes(self, rows: Sequence[PostgresDelivery]) -> Mapping[RowId, int]:
        return {r[0]: r[1] for r in await self._claims.fetch(self._sql.sizes, *_claimed(rows))}

    async def bodies(self, rows: Sequence[PostgresDelivery]) -> Mapping[RowId, bytes]:
        return {r[0]: r[1] for r in await self._claims.fetch(self._sql.bodies, *_claimed(rows))}

    def failure(self, error: BrokerError) -> Failure | None:
        return "cut" if isinstance(error, Cut) else "locked" if is_locked(error) else None


def _after(ending: Ending[PostgresDelivery]) -> float:
    """Return the value for `returned_sql`."""
    return -due_since(ending.row) if ending.kind == BACK else ending.after


def _claimed(rows: Sequence[PostgresDelivery]) -> tuple[list[int], list[int]]:
    return [d.id for d in rows], list({d.claim.token for d in rows})


keep_names(__name__)
