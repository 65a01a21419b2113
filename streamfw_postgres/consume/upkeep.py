"""The regular statements of all sources of a process, combined. Renewals have a session of their own."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Sequence
from functools import cache, partial

import asyncpg

from streamfw.brokerkit.combining import Combined
from streamfw.brokerkit.leases.rows import LeasedDelivery, RowId
from streamfw.errors import BrokerError, BrokerUnavailable
from streamfw_postgres.errors import is_locked
from streamfw_postgres.schema.row_states import counts_of
from streamfw_postgres.sessions.shared import SessionPool, SharedConnection

from .statements import Statements

_Arguments = tuple[object, ...]


class Upkeep:
    """All methods raise `BrokerError`. `looking`: for statements that may be slow."""

    def __init__(self, renewing: SessionPool, looking: SharedConnection, statements: Statements) -> None:
        self._pool = renewing
        self._sql = statements
        self.role = SharedConnection("renewing", renewing, patience=0.0)
        self._phase = random.random()  # so that processes do not meet at the same rows
        self._renewals = cache(lambda lease: Combined(partial(self._renew, lease)))
        self._shares = cache(
            lambda lease: Combined(partial(_each, self.role, statements.share_keys, self._limit(lease)))
        )
        self._leaves = Combined(partial(_each, self.role, statements.leave, None))
        self._seen = Combined(partial(_each, self.role, statements.seen, None))
        self._depths = Combined(partial(_each, looking, statements.depth, None))

    def next(self, now: float, period: float) -> float:
        """Return a time within about `period` seconds that is the same for all sources, so they are combined."""
        return ((now / period + 0.02 - self._phase) // 1 + 1 + self._phase) * period

    def _limit(self, lease: float) -> float:
        return min(lease / 4, self._pool.timeout)

    async def renew(self, rows: Sequence[LeasedDelivery], lease: float) -> set[RowId]:
        """See `LeaseTable.renew`."""
        return {row.id for row, renewed in zip(rows, await self._renewals(lease)(rows), strict=True) if renewed}

    async def _renew(self, lease: float, rows: Sequence[LeasedDelivery]) -> list[bool]:
        claimed = [row.id for row in rows], list({row.claim.token for row in rows})
        role = SharedConnection("renewing", self._pool)  # waits for a locked table
        tokens = {r[0]: r[1] for r in await role.fetch(self._sql.renew, *claimed, lease, timeout=self._limit(lease))}
        return [tokens.get(row.id) == row.claim.token for row in rows]

    async def share(self, lease: float, *arguments: object) -> asyncpg.Record | None:
        """Renew a member; see `Statements.share_keys`. Return None if its group was removed."""
        until = time.monotonic() + self._limit(lease)
        pause = 0.01
        while True:
            row = await self._apart_if_locked(self._shares(lease), self._sql.share_keys, arguments, self._limit(lease))
            if row["free"] or not row["known"]:
                return row if row["free"] else None
            if time.monotonic() >= until:
                raise BrokerUnavailable("Postgres: another session has locked the group's row in the table consumer")
            await asyncio.sleep(pause)
            pause = min(2 * pause, lease / 20)

    async def leave(self, consumer: int, token: int, timeout: float) -> None:
        """Remove a member, after any renewal that is under way."""
        await self._apart_if_locked(self._leaves, self._sql.leave, (consumer, token), timeout)

    async def seen(self, consumer: int, group: str) -> bool:
        """Note that a group is read. Return whether it exists."""
        return bool((await self._apart_if_locked(self._seen, self._sql.seen, (consumer, group), None))[0])

    async def depth(self, consumer: int, most: int) -> tuple[int, int, float]:
        """Count waiting and delayed messages up to `most`, and return the age of the first one too."""
        return counts_of((await self._depths([(consumer, most)]))[0])

    async def _apart_if_locked(
        self, together: Combined[_Arguments, asyncpg.Record], sql: str, arguments: _Arguments, timeout: float | None
    ) -> asyncpg.Record:
        try:
            return (await together([arguments]))[0]
        except BrokerError as error:
            if not is_locked(error):
                raise
        return (await _each(SharedConnection("renewing", self._pool), sql, timeout, [arguments]))[0]


async def _each(
    role: SharedConnection, sql: str, timeout: float | None, calls: Sequence[_Arguments]
) -> list[asyncpg.Record]:
    """Send a statement that takes an array per argument, and returns a row per call."""
    return await role.fetch(sql, *zip(*calls, strict=True), timeout=timeout)
