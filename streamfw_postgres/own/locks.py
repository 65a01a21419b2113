"""The transactions that hold rows of a service's table in the row lock form. See `Locking`."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

import asyncpg

from streamfw.brokerkit.leases.rows import Claim
from streamfw.brokerkit.leases.table import DONE, Ending
from streamfw.brokerkit.own_tables.rows import Spared, TableRow
from streamfw_postgres.rowlock.locked_claims import HandlerClaimConnection, LockedClaim, nothing
from streamfw_postgres.sessions.dedicated import DedicatedConnection, PinnedConnection
from streamfw_postgres.sessions.pool import HandlerPool
from streamfw_postgres.sessions.pooler import local
from streamfw_postgres.sessions.settings import PLANS, Session
from streamfw_postgres.sessions.shared import SessionPool

from .rows import OwnRows


class _Lock:
    _role: DedicatedConnection

    def __init__(self, rows: OwnRows) -> None:
        self._rows = rows

    async def _locked(self, want: int, inline: int, claim: Claim, spared: Spared) -> list[TableRow]:
        async def take(_: bool | None, values: tuple[object, ...]) -> list[asyncpg.Record]:
            claims = self._rows.claims
            if None not in claims.built:
                claims.built[None] = (claims.locked(),)
            return await self._role.fetch(claims.built[None][0], *values)

        return self._rows.delivered(await self._rows.records(take, want, inline, claim, spared), claim)

    async def ping(self) -> None:
        await self._role.fetch("select")

    async def _write(self, endings: Sequence[Ending[TableRow]]) -> None:
        rows = self._rows.on(self._role)
        if all(one.kind == DONE for one in endings):
            await rows.finish([one.row for one in endings])
        else:
            await rows.write(endings)


class SessionLock(_Lock):
    """On a session that the process lends. `idle`: seconds after which the server ends a silent one."""

    def __init__(self, rows: OwnRows, pool: SessionPool, idle: float, broke: Callable[[], None]) -> None:
        super().__init__(rows)
        self._pool = pool
        self._idle = idle
        self._broke = broke
        self._session: Session | None = None

    async def claim(self, want: int, inline: int, claim: Claim, spared: Spared) -> list[TableRow]:
        session = await self._pool.lend()
        self._session = session
        session.add_termination_listener(self._ended)
        self._role = PinnedConnection(f"holding rows of {self._rows.sql.table.name!r}", session, self._pool.timeout)
        waits = self._pool.own(self._pool.timeout)["lock_timeout"]
        settings = {"lock_timeout": waits, "idle_in_transaction_session_timeout": f"{self._idle * 1000:.0f}"}
        await self._role.run(lambda connection: connection.execute(f"begin; {local(settings)}"))
        return await self._locked(want, inline, claim, spared)

    def _ended(self, _: object) -> None:
        self._broke()

    async def commit(self, endings: Sequence[Ending[TableRow]], leased: Sequence[TableRow]) -> None:
        if endings:
            await self._write(endings)
        if leased:
            await self._rows.on(self._role).lease(leased)
        await self._role.run(lambda connection: connection.execute("commit"))

    async def drop(self) -> None:
        session = self._session
        self._session = None
        if session is not None:
            session.remove_termination_listener(self._ended)
            await self._role.close()
            self._pool.take_back(session)  # which ends it within a transaction


class HandlerLock(_Lock):
    """On a connection of the handlers' pool. The handler runs in this transaction, without a time limit from us."""

    def __init__(self, rows: OwnRows, pool: HandlerPool, timeout: float, broke: Callable[[], None]) -> None:
        super().__init__(rows)
        self._timeout = timeout

        def lost(claim: LockedClaim) -> None:
            claim.lost = True
            broke()

        self.holder = HandlerClaimConnection(pool, lost, local(PLANS))
        self.locked = LockedClaim(self.holder, math.inf)
        self.holder.claim = self.locked

    async def claim(self, want: int, inline: int, claim: Claim, spared: Spared) -> list[TableRow]:
        await self.holder.begin()
        self._role = PinnedConnection("claiming for a handler's transaction", self.holder.connection, self._timeout)
        claim.until = math.inf
        rows = await self._locked(want, inline, claim, spared)
        for row in rows:
            row.bundle = claim.token
        return rows

    async def commit(self, endings: Sequence[Ending[TableRow]], leased: Sequence[TableRow]) -> None:
        if endings:
            await self._write(endings)
        await self.holder.end(self.locked, nothing)

    async def drop(self) -> None:
        await self.holder.drop()
