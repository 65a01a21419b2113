"""The session that holds the advisory locks of one source, and sends the statements that they fence.

Theory of operation
    A claim locks rows or keys, and then reads the rows again, because their last owner may have ended them after the
    snapshot of the first statement. It writes nothing, and leaves no transaction open. A lock is released once no open
    row needs it, which is after the commit of its outcome.

    The session is the fence: when it ends, all its rows are lost, and only their acknowledgements still count. The
    server ends it after `idle` seconds without a statement, so a suspended process loses its rows as with a lease.

    The locks of all sessions share ``max_locks_per_transaction * max_connections`` places, by default 6,400. So a
    source holds at most `MOST`, or two for each message that its workers can have.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Final, Generic

import asyncpg

from streamfw.broker import Subscription
from streamfw.brokerkit.leases.rows import Row, RowId, Version
from streamfw.brokerkit.leases.source import Home, TableSource
from streamfw.brokerkit.leases.table import BACK, Ending, Failure, Table
from streamfw.contracts.supervisor import Supervisor, supervisor_of
from streamfw.errors import BrokerError
from streamfw.outcome import ACK
from streamfw_postgres.errors import is_locked
from streamfw_postgres.sessions.dedicated import Connector, Cut, DedicatedConnection
from streamfw_postgres.sessions.settings import Session
from streamfw_postgres.sessions.shared import SessionPool

MOST: Final = 256
_WAIT: Final = "100"  # milliseconds that a settlement waits for a locked row, because claims wait behind it
_UNLOCK: Final = "select null, count(pg_catalog.pg_advisory_unlock(l)) from pg_catalog.unnest($1::bigint[]) l"


class AdvisoryLocks:
    """The locks of one source. `freed` makes it claim again."""

    freed: Callable[[], None]

    def __init__(self, subscription: Subscription, connect: Connector, like: SessionPool, idle: float) -> None:
        """`like`: the session has the settings of this pool."""
        name = subscription.name
        timeout = like.timeout
        settings = like.own(like.timeout)
        self._connect = connect
        self._idle = idle
        self._most = max(MOST, 2 * subscription.workers * (subscription.batch or 1))
        self._settings = {**settings, "lock_timeout": _WAIT, "idle_session_timeout": f"{idle * 1000:.0f}"}
        self.role = DedicatedConnection(f"advisory locks of {name!r}", self._connected, timeout)
        self._session: Session | None = None
        self.returned = False
        """Whether rows were given back, which other processes can claim after the next release."""
        self._held: Counter[int] = Counter()  # a session can take a lock several times
        self._turn = asyncio.Lock()
        self._settled = asyncio.Event()
        self._tasks = Supervisor()

    async def _connected(self, purpose: str, _: Mapping[str, str]) -> Session:
        self._check()
        self._session = await self._connect(purpose, self._settings)
        self._session.add_termination_listener(lambda _: self._check())
        return self._session

    def _check(self) -> None:
        if self._session is not None and self._session.is_closed():
            self._session = None
            self._held.clear()
            self._lost()

    async def begin(self, home: Home, source: TableSource[Row], needed: Callable[[], Collection[int | None]]) -> None:
        """Connect. `needed` returns the locks of the open rows. Raises `BrokerError`, also behind a pooler of
        transactions."""
        self._needed = needed
        self.freed = source.wake
        self._lost: Callable[[], None] = lambda: source.lost(source.out.lose(list(source.out.rows.values())))
        self._tell: Callable[[], None] = lambda: home.available(source.name)
        await self.role.connect()
        self._tasks = supervisor_of(source).child()
        self._tasks.repeat("releasing advisory locks", self._releasing, retry=0.1)  # an idle session would be ended

    @property
    def full(self) -> bool:
        """Whether the open rows leave no room for another lock."""
        return len(set(self._needed()) - {None}) >= self._most

    @asynccontextmanager
    async def turn(self) -> AsyncIterator[None]:
        """Have the session alone. If it has ended, its rows are marked as lost before this begins."""
        async with self._turn:
            self._check()
            yield

    @asynccontextmanager
    async def claiming(self) -> AsyncIterator[int]:
        """Take a turn, and yield how many more locks there is room for. The caller has to register its rows as open
        before it awaits anything after this. Raises `BrokerError`."""
        async with self.turn():
            await self._release()
            await self.role.connect()
            session = self._session
            try:
                yield self._most - len(self._held)
            finally:
                self._settled.set()  # for the locks of rows that were gone
            if session is None or session.is_closed():
                raise Cut("Postgres: the session of the advisory locks has ended during a claim")

    async def lock(self, sql: str, *values: object) -> list[asyncpg.Record]:
        """Send a statement that returns the locks that it has taken, in its first column, or null there."""
        try:
            records = await self.role.fetch(sql, *values)
        except BaseException as error:
            if not (isinstance(error, BrokerError) and is_locked(error)):
                self.role.terminate()  # it may have taken some
            raise
        self._held.update([record[0] for record in records if record[0] is not None])
        return records

    def settled(self) -> None:
        """Release the locks that are not needed any more, soon."""
        self._settled.set()

    async def _release(self, ping: bool = False) -> None:
        needed = set(self._needed())
        kept = [lock for lock in self._held if lock in needed]
        surplus = [lock for lock in self._held if lock not in needed]
        if self._held.total() > len(self._held):
            surplus += [lock for lock, times in self._held.items() for _ in range(times - 1)]
        if surplus or (ping and self._held):
            full = len(self._held) >= self._most
            await self.lock(_UNLOCK, surplus)
            self._held = Counter([lock for lock in kept if lock in self._held])  # none, if the session has ended
            if full:
                self.freed()
        if self.returned:
            self.returned = False
            self._tell()

    async def ping(self) -> None:
        """Keep the session. Raises `BrokerError`."""
        async with self.turn():
            await self.role.fetch("select")

    async def _releasing(self) -> None:
        timer = asyncio.get_running_loop().call_later(self._idle / 3, self._settled.set)
        try:
            await self._settled.wait()
        finally:
            overdue = timer.when() <= asyncio.get_running_loop().time() + 0.01
            timer.cancel()
        self._settled.clear()
        with suppress(BrokerError):  # the session has ended, and its locks with it
            async with self.turn():
                await self._release(ping=overdue)

    async def close(self) -> None:
        """Release everything. Never raises."""
        await self._tasks.close()
        if self._session is not None and self._held:  # the server would release them only after the client has gone on
            with suppress(BrokerError):
                await self.role.fetch("select pg_catalog.pg_advisory_unlock_all()", timeout=1.0)
        self._session = None
        await self.role.close()


class LockedTable(Generic[Row]):
    """A `Table` whose rows are held by advisory locks. `plain` has its statements, on the session of the locks.
    `acks_lost`: they also end acknowledged rows that were lost, because the table has no `end_late` for that."""

    def __init__(self, plain: Table[Row], locks: AdvisoryLocks, acks_lost: bool) -> None:
        self._plain = plain
        self._locks = locks
        self._acks_lost = acks_lost
        self.log = plain.log

    async def renew(self, rows: Sequence[Row]) -> Collection[RowId]:
        await self._locks.ping()
        return await self.ours(rows)

    async def ours(self, rows: Sequence[Row]) -> Collection[RowId]:
        return {row.id for row in rows if not row.lost}

    async def finish(self, rows: Sequence[Row]) -> int:
        async with self._locks.turn():
            return await self._plain.finish([row for row in rows if self._acks_lost or not row.lost])

    async def write(self, endings: Sequence[Ending[Row]], timeout: float | None = None) -> Collection[RowId]:
        async with self._locks.turn():
            endings = [one for one in endings if not one.row.lost or (self._acks_lost and one.outcome is ACK)]
            try:
                return await self._plain.write(endings, timeout) if endings else ()
            finally:
                self._locks.returned |= any(one.kind == BACK for one in endings)
                self._locks.settled()

    async def store_attempts(self, rows: Sequence[Row]) -> None:
        async with self._locks.turn():
            if rows := [row for row in rows if not row.lost]:
                await self._plain.store_attempts(rows)

    async def mark(self, row: Row, recovered: int) -> None:
        """A crash leaves no trace in this form, so there are no suspects."""

    async def end_late(self, rows: Mapping[RowId, Version]) -> tuple[int, Collection[RowId]]:
        return await self._plain.end_late(rows)

    async def existing(self, rows: Sequence[Row]) -> Collection[RowId]:
        return await self._plain.existing(rows)

    async def unlocked(self, rows: Sequence[Row]) -> Collection[RowId]:
        return await self._plain.unlocked(rows)

    async def sizes(self, rows: Sequence[Row]) -> Mapping[RowId, int]:
        return await self._plain.sizes(rows)

    async def bodies(self, rows: Sequence[Row]) -> Mapping[RowId, bytes]:
        return await self._plain.bodies(rows)

    def failure(self, error: BrokerError) -> Failure | None:
        return self._plain.failure(error)
