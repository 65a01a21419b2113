"""Pool of connections for handlers' transactions. Created when the first one is needed."""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, cast
from weakref import WeakSet

import asyncpg
from asyncpg.pool import PoolConnectionProxy

from streamfw.contracts.store.watch import SilenceCheck, StatementWatch
from streamfw.contracts.supervisor import Supervisor
from streamfw.errors import BrokerClosed, BrokerUnavailable
from streamfw_postgres.errors import DRIVER_ERRORS, refuses_writes, translated
from streamfw_postgres.private import pending_answer

from .dedicated import Connector
from .settings import Isolation, Pooled
from .silence import Mark, end_abandoned, end_if_silent, has_real_pid

_WARM = 1.0  # seconds that a connection waits for the next transaction before asyncpg's pool gets it back
_TICKS = 8  # per timeout


class _Deadline:
    """A time limit without a timer of its own. It counts ticks, so a blocked event loop is not blamed on the server."""

    __slots__ = ("_running", "connection", "ticks")

    def __init__(self, connection: Pooled, running: set[_Deadline]) -> None:
        self.connection = connection
        self.ticks = 0
        self._running = running
        running.add(self)

    def cancel(self) -> None:
        self._running.discard(self)


class _CountingPool(asyncpg.Pool):
    """Counts the tasks that are taking a connection. Handlers that have borrowed the pool come through `_acquire`,
    and their statements are watched."""

    wanting = 0
    take_back_warm: Callable[[], None]
    watch: Callable[[Pooled], Callable[[], None]]
    unwatch: dict[object, Callable[[], None]]

    async def _acquire(self, timeout: float | None) -> object:
        proxy = await self.take(timeout)
        self.unwatch[proxy] = self.watch(cast(Any, proxy)._con)
        return proxy

    async def release(self, connection: Any, *, timeout: float | None = None) -> None:
        if (unwatch := self.unwatch.pop(connection, None)) is not None:
            unwatch()
        await super().release(connection, timeout=timeout)

    async def take(self, timeout: float | None) -> object:
        self.take_back_warm()
        self.wanting += 1
        try:
            return await super()._acquire(timeout)  # type: ignore[misc]
        finally:
            self.wanting -= 1


class HandlerPool:
    """A pool of at most `size` connections. They are not reset between handlers, because that costs a round trip. So
    handlers have to use ``set local``."""

    def __init__(
        self, connect: Connector, size: int, isolation: Isolation, timeout: float, url: str, owner: Supervisor
    ) -> None:
        self._connect = connect
        self._url = url
        self.size = size
        self.lenders: set[object] = set()  # ORMs that are known to use this database
        self.limits: dict[object, Mapping[str, float]] = {}  # the time limits of their sessions, if known
        self.direct: set[object] = set()  # those whose connections know their process id; None stands for our own
        self.preparing: set[object] = set()  # those whose connections keep our prepared statements
        self.stale = WeakSet[object]()  # the connections that `end_stale` has ended
        self.guards = True  # whether transactions for other brokers have `GUARD`
        self.silence = SilenceCheck(timeout, owner)
        self.timeout = timeout
        self._salt = secrets.randbits(60)
        self._has_marked = False
        self._pool: _CountingPool | None = None
        self._making = asyncio.Lock()
        self._closed = False
        self._ticking = False
        self._cooling = False
        self._deadlines: set[_Deadline] = set()
        self._warm: list[Pooled] = []
        self.isolation: Isolation = isolation

    async def acquire(self) -> Pooled:
        """Take a connection. Raises `BrokerError`."""
        if self._closed:
            raise BrokerClosed("the connection to Postgres was closed")
        while self._warm:
            if not is_ended(connection := self._warm.pop()):
                return connection
            with suppress(asyncpg.InterfaceError):
                connection.terminate()  # frees its place
        try:
            pool = self._pool or await self.made()
            # A timeout costs a task, and connecting has its own.
            waits = pool.get_size() - pool.get_idle_size() + pool.wanting >= self.size
            return cast(Pooled, await pool.take(self.timeout if waits else None))
        except TimeoutError as error:
            raise BrokerUnavailable(
                f"Postgres: no free connection for a transactional handler within {self.timeout:g} s: "
                f"pool_size={self.size}; it should be the sum of the workers of all transactional subscribers"
            ) from error
        except DRIVER_ERRORS as error:
            raise translated(error, "connecting for a handler's transaction") from error

    async def connect(self, blocking: bool) -> object:
        """Open a connection beside the pool; see `streamfw.contracts.store.sql.Origin`."""
        session = await self._connect("handler", {})
        if not blocking:
            return session
        from .blocking import blocking_twin

        try:
            return await blocking_twin(session, self._url, self.timeout)
        finally:
            session.terminate()

    async def made(self) -> _CountingPool:
        """Return the pool of asyncpg, which connects when it is used."""
        async with self._making:
            if self._pool is None:

                async def connect(*_: object, **__: object) -> asyncpg.Connection:
                    connection = await self._connect("handler", {})
                    try:
                        await asyncio.wait_for(connection.learn_role(), self.timeout)
                        if not connection.pooled and await asyncio.wait_for(has_real_pid(connection), self.timeout):
                            self.direct.add(None)
                        connection.prepared = None if connection.pooled else set()
                    except BaseException:
                        connection.terminate()
                        raise
                    return connection

                async def keep(_: object) -> None: ...

                self._pool = await _CountingPool(
                    min_size=0,
                    max_size=self.size,
                    max_queries=50_000,
                    max_inactive_connection_lifetime=300,
                    connect=connect,
                    reset=keep,
                    loop=None,
                    connection_class=asyncpg.Connection,
                    record_class=asyncpg.Record,
                )
                self._pool.take_back_warm = self._return_warm
                self._pool.watch = self._watch_borrowed
                self._pool.unwatch = {}
            return self._pool

    def _watch_borrowed(self, link: Pooled) -> Callable[[], None]:
        """Watch a connection that a handler has taken by itself, until the returned function is called."""
        watch = StatementWatch()
        link.watch = watch
        self.watch(watch, link, None, is_marked=False)

        def unwatch() -> None:
            link.watch = None
            self.silence.remove(watch)
            if refuses_writes(watch.error):
                self.end_stale(link)

        return unwatch

    def deadline(self, connection: Pooled) -> _Deadline:
        """Start a timer that ends the connection, for our own statements in a handler's transaction."""
        deadline = _Deadline(connection, self._deadlines)
        if not self._ticking:
            self._tick()
        return deadline

    def marking(self, link: Pooled, lender: object) -> list[str]:
        """Return the statements by which the server can find the transaction of `link` behind a pooler."""
        if lender in self.direct:
            return []
        self._has_marked = True
        return [Mark(link, self._salt).sql]

    def watch(self, watch: StatementWatch, link: Pooled, lender: object, is_marked: bool) -> None:
        """Add a connection to `silence`, if the server can find its session."""
        if hasattr(link, "report_waits"):  # a `PsycopgLink`
            cast(Any, link).report_waits(watch)
        else:
            watch.driver_wait = partial(pending_answer, link)
        if lender in self.direct:
            self.silence.add(watch, partial(self.probe, link, None))
        elif is_marked:
            self.silence.add(watch, partial(self.probe, link, Mark(link, self._salt)))

    async def probe(self, link: Pooled, mark: Mark | None, still_waits: Callable[[], bool]) -> None:
        """See `SilenceCheck`."""
        if await self.is_silent(link, mark, still_waits):
            self.end_stale(link)

    async def is_silent(self, link: Pooled, mark: Mark | None, still_waits: Callable[[], bool]) -> bool:
        """See `end_if_silent`."""
        if is_ended(link):
            return False
        return await end_if_silent(self._connect, self.timeout, mark or link.get_server_pid(), still_waits)

    def abandon(self, connection: Pooled) -> None:
        """End a connection that does not answer, and then its session on the server."""
        if not is_ended(connection) and not self._closed:
            sessions: list[int | Mark] = [connection.get_server_pid()]
            if self._has_marked:
                sessions.append(Mark(getattr(connection, "_con", connection), self._salt))
            for session in sessions:
                ending = partial(end_abandoned, self._connect, self.timeout, session, time.monotonic())
                self.silence.start(session, ending)
        self.end_stale(connection)

    def end_stale(self, connection: Pooled) -> None:
        """End a silent or read-only connection, and the idle ones. Each of them would cost a timeout or an attempt."""
        if is_ended(connection):
            return
        self.stale.add(getattr(connection, "_con", connection))
        connection.terminate()
        self._return_warm()
        for holder in cast(Any, self._pool)._holders if self._pool is not None else ():
            if holder._in_use is None:
                holder.terminate()

    def is_wanted(self) -> bool:
        """Return whether a task may be waiting for a connection."""
        pool = self._pool
        return pool is not None and pool.wanting > 0

    def _tick(self) -> None:
        for deadline in list(self._deadlines):
            deadline.ticks += 1
            if deadline.ticks > _TICKS:
                deadline.cancel()
                self.abandon(deadline.connection)
        self._ticking = bool(self._deadlines)
        if self._ticking:
            asyncio.get_running_loop().call_later(self.timeout / _TICKS, self._tick)

    async def release(self, connection: Pooled) -> None:
        """Return a connection to the pool. It is closed if a transaction is still open."""
        if self._pool is None or is_ended(connection):
            return
        proxy = cast(Any, connection)
        session = proxy._con
        if session.is_in_transaction():
            end(connection)
        elif session._protocol._is_cancelling() or session._listeners or self.is_wanted():
            try:
                await self._pool.release(proxy, timeout=self.timeout)
            except DRIVER_ERRORS:
                end(connection)
        else:
            self._warm.append(handed_on(connection))  # the way through asyncpg's pool costs as much as a round trip
            if not self._cooling:
                self._cooling = True
                asyncio.get_running_loop().call_later(_WARM, self._cool)

    def _cool(self) -> None:
        self._cooling = False
        self._return_warm()

    def _return_warm(self) -> None:
        warm = self._warm
        self._warm = []
        for proxy in cast("list[Any]", warm):
            if proxy._con is not None:
                proxy._holder._release()
                proxy._holder._setup_inactive_callback()

    async def close(self, seconds: float = 2.0) -> None:
        """Close the pool for good. Connections that are still in use are ended after `seconds`."""
        self._closed = True
        self._cool()
        await self.silence.close()
        pool = self._pool
        self._pool = None
        if pool is None:
            return
        try:
            await asyncio.wait_for(pool.close(), seconds)
        except (TimeoutError, *DRIVER_ERRORS):
            pool.terminate()


def handed_on(connection: Pooled) -> Pooled:
    """Return a new proxy for a connection of the pool. Tasks that have kept the old one cannot use it any more."""
    proxy = cast(Any, connection)
    proxy._con._on_release()
    new = PoolConnectionProxy(proxy._holder, proxy._detach())
    proxy._holder._proxy = new
    return cast(Pooled, new)


def is_ended(connection: Pooled) -> bool:
    """Return whether the connection was lost, closed or returned to the pool."""
    try:
        return connection.is_closed()
    except asyncpg.InterfaceError:
        return True


def end(connection: Pooled) -> None:
    """End the connection now."""
    if not is_ended(connection):
        connection.terminate()
