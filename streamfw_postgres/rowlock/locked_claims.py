"""Claims whose rows are locked by an open transaction, and the connections that hold them.

A claim consists of the rows of one transaction. Their outcomes are recorded in it and written together at its end (see
`source`). A connection has one claim at a time.

If the connection is lost, the server rolls the transaction back and the rows are free at once. So a statement for a
claim must never run on a later connection, because it would change rows of other processes.
"""

from __future__ import annotations

import asyncio
import math
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Generator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple, TypeAlias, cast

import asyncpg
from asyncpg.transaction import Transaction

from streamfw.brokerkit.leases.rows import Claim, Version, new_token
from streamfw.brokerkit.store.time_limits import limit_reached
from streamfw.errors import BrokerError
from streamfw_postgres.errors import DRIVER_ERRORS, refuses_writes, translated
from streamfw_postgres.sessions.dedicated import Cut
from streamfw_postgres.sessions.pool import HandlerPool, end, is_ended
from streamfw_postgres.sessions.settings import Pooled, begin
from streamfw_postgres.sessions.shared import BorrowedConnection

Anyone: TypeAlias = "asyncpg.Connection | Pooled"
# Writes the end of a claim, and returns the number of statements.
Work = Callable[[Anyone], Awaitable[int]]


class NotAcked(NamedTuple):
    """A recorded outcome that is no acknowledgement. `kind` and `after`: see `Ending`. `headers`: the new column."""

    id: int
    priority: int
    kind: int
    after: float
    recorded_at: float
    headers: bytes | None

    def pause_left(self, now: float) -> float:
        """Return the rest of the pause in seconds. It began when the outcome was recorded."""
        return max(0.0, self.recorded_at + self.after - now)


async def nothing(_: Anyone) -> int:
    """Write nothing."""
    return 0


class LockedClaim(Claim):
    """A claim whose rows are locked by its transaction.

    - `until`: when the server may end the session.
    - `count`: number of unfinished rows. `finished`: ids of acknowledged rows. `not_acked`: other outcomes. `names`:
      versions by id. There are no deliveries here, because those refer to their claim.
    - `entry`: the token of its entry in the journal of attempts, if it has one.
    - `open`: outcomes can still be recorded.
    - `over`: set when the transaction has ended. `lost`: it was rolled back by the server, so nothing took effect.
    """

    __slots__ = ("count", "entry", "finished", "holder", "lost", "names", "not_acked", "open", "over", "timer")
    leased = False

    def __init__(self, holder: ClaimConnection, until: float) -> None:
        super().__init__(new_token(), until)
        self.names: dict[int, Version] = {}
        self.holder = holder
        self.count = 0
        self.entry = 0
        self.finished: list[int] = []
        self.not_acked: list[NotAcked] = []
        self.open = True
        self.lost = False
        self.over = asyncio.Event()
        self.timer: asyncio.TimerHandle | None = None

    def close(self) -> None:
        """Record no more outcomes."""
        self.open = False
        if self.timer is not None:
            self.timer.cancel()
            self.timer = None


class ClaimConnection(ABC):
    """A connection whose transaction holds the rows of `claim`. All methods raise `BrokerError`, and then the rows are
    not locked any more."""

    longest_idle = math.inf
    """The seconds after which the server ends its session for us. A handler's session has no such limit."""

    def __init__(self, broke: Callable[[LockedClaim], None]) -> None:
        self._broke = broke
        self.claim: LockedClaim | None = None
        self.limits: Mapping[str, float] = {}  # the time limits of the database user that apply to it

    @abstractmethod
    async def fetch(self, sql: str, *args: Any) -> list[asyncpg.Record]:
        """Send the claim, and begin a transaction if there is none."""

    @abstractmethod
    async def end(self, claim: LockedClaim | None, work: Work, chain: bool = False) -> None:
        """Write the end of `claim` and commit. `chain`: also begin the next transaction."""

    @abstractmethod
    async def drop(self) -> None:
        """Release all rows, whatever the state of the transaction. Never raises for a lost connection."""

    def _ended(self, _connection: object) -> None:
        """Called when the connection has ended."""
        if self.claim is not None:
            self._broke(self.claim)


class OwnClaimConnection(ClaimConnection):
    """A borrowed connection, which claims again and again. In between, each commit begins the next transaction.

    `endings`: the statements that end a claim. They are prepared before any row is locked. Between preparing a
    statement and executing it, the server does not count a session as idle, so a blocked process would keep its rows.
    """

    def __init__(
        self,
        role: BorrowedConnection,
        broke: Callable[[LockedClaim], None],
        endings: Sequence[str],
        longest_idle: float,
    ) -> None:
        super().__init__(broke)
        self.longest_idle = longest_idle
        self._endings = endings
        self.role = role
        self._session: asyncpg.Connection | None = None
        self.begun = False

    async def fetch(self, sql: str, *args: Any) -> list[asyncpg.Record]:
        """See `ClaimConnection.fetch`."""

        async def claim(connection: asyncpg.Connection) -> list[asyncpg.Record]:
            if connection is not self._session:
                self._session = connection
                self.begun = False
                connection.add_termination_listener(self._session_ended)
            if not self.begun:
                await connection.execute(f"begin; {self.role.settings}")
                for ending in self._endings:  # unlike `prepare`, this fills the cache
                    await connection._get_statement(ending, None)  # type: ignore[attr-defined]
                self.begun = True
                self.role.statements += 1
            rows: list[asyncpg.Record] = await connection.fetch(sql, *args)
            return rows

        return cast("list[asyncpg.Record]", await self._run(claim))

    async def end(self, claim: LockedClaim | None, work: Work, chain: bool = False) -> None:
        """See `ClaimConnection.end`."""

        async def finish(connection: asyncpg.Connection) -> None:
            if connection is not self._session or claim is not self.claim:
                raise _Stale
            self.role.statements += await work(connection)
            await connection.execute(f"commit and chain; {self.role.settings}" if chain else "commit")
            self.begun = chain

        try:
            await self._run(finish)
        except _Stale:
            if self.claim is None:
                await self.drop()  # the session that was borrowed for this
            raise Cut("Postgres: the connection that held these rows was lost") from None

    def rest(self) -> None:
        """Give the session back, unless the next transaction has begun."""
        if not self.begun:
            if self._session is not None:
                self._session.remove_termination_listener(self._session_ended)
            self._session = None
            self.role.give_back()

    def _session_ended(self, connection: object) -> None:
        if connection is self._session:  # not a connection that was already replaced
            self.begun = False
            self._ended(connection)
            if self.claim is None:
                self.rest()

    async def _run(self, work: Callable[[asyncpg.Connection], Awaitable[Any]]) -> Any:
        try:
            return await self.role.run(work)
        except _Stale:
            raise
        except BaseException:
            # After any error, the transaction is useless.
            self.begun = False
            self._session = None
            self.role.terminate()
            raise

    async def drop(self) -> None:
        """See `ClaimConnection.drop`."""
        self.begun = False
        self._session = None
        self.role.terminate()
        self.role.give_back()


class _Stale(Exception):
    """The connection belongs to another claim by now."""


class ClaimConnections:
    """The own connections of one source, and the tasks that wait for them."""

    def __init__(self) -> None:
        self.all: list[OwnClaimConnection] = []
        self._free: list[OwnClaimConnection] = []
        self._changed = asyncio.Event()
        self.is_stopped = False
        # Whether the last claim had rows. If so, each commit begins the next transaction.
        self.busy = False

    def add(self, holder: OwnClaimConnection) -> None:
        """Add a free connection."""
        self.all.append(holder)
        self._free.append(holder)

    async def wait(self, condition: Callable[[], bool] | None = None) -> bool:
        """Wait until a connection is free, or until `condition` holds. It is checked after each claim. Return False if
        the source was stopped."""
        while not self.is_stopped:
            if condition() if condition is not None else self._free:
                return True
            self._changed.clear()
            await self._changed.wait()
        return False

    @property
    def next_has_session(self) -> bool:
        """True if the connection that `take` returns need not borrow one."""
        return self._free[-1].role.has_session

    def take(self) -> OwnClaimConnection:
        """Return a free connection."""
        return self._free.pop()

    def give_back(self, holder: ClaimConnection) -> None:
        """Note that a connection's claim is over."""
        holder.claim = None
        if isinstance(holder, OwnClaimConnection):
            holder.rest()
            self._free.append(holder)
        self._changed.set()

    def stop(self) -> None:
        """Stop waiting."""
        self.is_stopped = True
        self._changed.set()

    async def rest(self) -> None:
        """End idle transactions. Later commits begin no new ones."""
        self.busy = False
        for holder in [h for h in self._free if h.begun]:
            self._free.remove(holder)
            try:
                await holder.end(None, nothing)
            except BrokerError:
                pass  # without locked rows
            finally:
                self.give_back(holder)


class HandlerClaimConnection(ClaimConnection):
    """A connection of the handlers' pool, for one row. The transaction that locks the row is the handler's own."""

    connection: Pooled

    def __init__(self, pool: HandlerPool, broke: Callable[[LockedClaim], None], settings: str = "") -> None:
        super().__init__(broke)
        self.pool = pool
        self._settings = settings
        self._transaction: Transaction | None = None
        self.entered = False  # whether a handler runs in it
        self._began = 0.0

    def limit(self) -> BrokerError | None:
        """Return the error if the connection has ended because of a time limit of the database user."""
        return limit_reached("Postgres", self.limits, self._began) if is_ended(self.connection) else None

    @contextmanager
    def deadline(self) -> Generator[None, None, None]:
        """Limit our own statements: the connection is ended if it does not answer in time."""
        timer = self.pool.deadline(self.connection)
        try:
            yield
        finally:
            timer.cancel()

    async def begin(self) -> None:
        """Take a connection from the pool, and begin."""
        self.connection = await self.pool.acquire()
        self._began = time.monotonic()
        self.limits = self.connection.limits
        try:
            self.connection.add_termination_listener(self._ended)
            with self.deadline():
                self._transaction = await begin(self.connection, self.pool.isolation, self._settings)
        except DRIVER_ERRORS as error:
            raise translated(error, "claiming for a handler's transaction") from error

    async def fetch(self, sql: str, *args: Any) -> list[asyncpg.Record]:
        """See `ClaimConnection.fetch`."""
        await self.begin()
        try:
            with self.deadline():
                rows: list[asyncpg.Record] = await self.connection.fetch(sql, *args)
            return rows
        except DRIVER_ERRORS as error:
            if refuses_writes(error):
                self.pool.end_stale(self.connection)
            raise translated(error, "claiming for a handler's transaction") from error

    async def end(self, claim: LockedClaim | None, work: Work, chain: bool = False) -> None:
        """See `ClaimConnection.end`. Returns the connection to the pool."""
        assert self._transaction is not None
        try:
            with self.deadline():
                await work(self.connection)
                await self._transaction.commit()
            self._transaction = None
        except DRIVER_ERRORS as error:
            raise translated(error, "ending a handler's transaction") from error
        finally:
            await self.drop()

    async def drop(self) -> None:
        """See `ClaimConnection.drop`. Returns the connection to the pool. May be called more than once."""
        if not hasattr(self, "connection"):  # the pool had no connection
            return
        transaction = self._transaction
        self._transaction = None
        connection = self.connection
        if is_ended(connection):
            return
        connection.remove_termination_listener(self._ended)
        if transaction is not None and connection.is_in_transaction():
            try:
                with self.deadline():
                    await transaction.rollback()
            except DRIVER_ERRORS:
                end(connection)  # rolls back
        await self.pool.release(connection)
