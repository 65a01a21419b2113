"""Sessions that all subscribers of a process share.

Theory of operation
    A `SharedConnection` takes a session from a `SessionPool` for each call. It has one call at a time, and calls are
    served in their order, so a busy queue gets no more turns than any other.

    A statement that waits for a lock would keep its session from the others. So the server gives up after 10 ms, which
    rolls the statement back, and it is repeated after a pause without a session. Slow work has a pool of its own, and
    waits on the server.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import TypeVar

import asyncpg

from streamfw.brokerkit.leases.pace import Pace
from streamfw.errors import BrokerClosed, BrokerError, BrokerUnavailable
from streamfw_postgres.errors import DRIVER_ERRORS, is_locked

from .deadline import Deadline
from .dedicated import Connector, DedicatedConnection
from .pooler import configure, local
from .settings import Session, own_settings

T = TypeVar("T")
_LOCK_TIMEOUT = "10"  # milliseconds
_LINGER = 1.0  # seconds until an unused session beyond the size is closed
_MOST_STRETCH = 64.0
_FEWER = 5.0  # seconds that a pool makes do with its sessions when the server has refused another one


def _terminate(session: Session) -> None:
    session.terminate()


class SessionPool:
    """At most `size` sessions, beside those that are lent. They open when needed. `timeout`: seconds per statement.

    `for_users`: they work on a service's tables. So they keep its ``search_path``, and plan with the current sizes.
    """

    def __init__(self, name: str, connect: Connector, size: int, timeout: float, for_users: bool = False) -> None:
        self.name = name
        self.connect = connect
        self.timeout = timeout
        self._size = size
        self._for_users = for_users
        self.impatient = {**self.own(timeout), "lock_timeout": _LOCK_TIMEOUT}
        self.settings: dict[Session, Mapping[str, str]] = {}
        """All sessions, with their current settings."""
        self.lent = 0
        self.statements = 0
        self._withheld = 0
        self.stretch = 1.0
        """Factor on time limits below `timeout`. A new session needs several round trips to prepare a statement. If
        those took too long each time, no session would ever get that far."""
        self.pace = Pace()
        self._turns = asyncio.Semaphore(size)
        self._idle: dict[Session, float] = {}
        self._trimming: asyncio.TimerHandle | None = None
        self._closed = False

    def share_one_session(self, *others: SessionPool) -> None:
        """Let this pool and `others` have one session together. None of them has been used yet."""
        turns = asyncio.Semaphore(1)
        for pool in (self, *others):
            pool._size = 1
            pool._turns = turns
            pool._idle = self._idle
            pool.settings = self.settings

    def own(self, timeout: float) -> dict[str, str]:
        """Return the settings for statements that have `timeout` seconds each."""
        settings = own_settings(timeout)
        if self._for_users:
            del settings["search_path"]
            settings["plan_cache_mode"] = "force_custom_plan"
        return settings

    async def acquire(self, seconds: float) -> Session:
        """Take a session, after at most `seconds` behind others. Raises `BrokerError`."""
        while True:
            await (self._wait(seconds) if self._turns.locked() else self._turns.acquire())
            try:
                return await self._session()
            except BaseException as error:
                others = len(self.settings) > self.lent and self._withheld < self._size - 1
                if not (others and isinstance(error.__cause__, asyncpg.PostgresError)):
                    self._turns.release()
                    raise
            self._withheld += 1
            asyncio.get_running_loop().call_later(_FEWER, self._grow)

    def _grow(self) -> None:
        self._withheld -= 1
        self._turns.release()

    async def _wait(self, seconds: float) -> None:
        try:
            async with asyncio.timeout(seconds):
                await self._turns.acquire()
        except TimeoutError:
            raise BrokerUnavailable(
                f"Postgres: {self.name}: no answer to earlier statements for {seconds:g} s"
            ) from None

    async def _session(self) -> Session:
        while self._idle:
            session, _ = self._idle.popitem()
            if not session.is_closed():
                return session
            self._end(session)
        if not self._closed:
            session = await self.pace.connect(partial(self.connect, self.name, self.impatient), _terminate)
            self.settings[session] = self.impatient
        if self._closed:
            self.close()
            raise BrokerClosed("the connection to Postgres was closed")
        return session

    def release(self, session: Session) -> None:
        """Return an acquired session."""
        self._keep(session)
        self._turns.release()

    async def lend(self) -> Session:
        """Take a session for a transaction. The pool may replace it meanwhile. Raises `BrokerError`."""
        self.lent += 1
        try:
            session = await self.acquire(self.timeout)
        except BaseException:
            self.lent -= 1
            raise
        self._turns.release()
        return session

    def take_back(self, session: Session) -> None:
        """Return a lent session."""
        self.lent -= 1
        self._keep(session)
        if self._trimming is None:
            self._trim()

    def _keep(self, session: Session) -> None:
        if session.is_closed() or session.is_in_transaction():
            self._end(session)
        else:
            self._idle[session] = time.monotonic()

    def _trim(self) -> None:
        for session, since in list(self._idle.items()):
            if len(self.settings) - self.lent > self._size and time.monotonic() - since >= _LINGER:
                self._end(session)
        surplus = len(self.settings) > self._size
        self._trimming = asyncio.get_running_loop().call_later(_LINGER, self._trim) if surplus else None

    def _end(self, session: Session) -> None:
        self._idle.pop(session, None)
        self.settings.pop(session, None)
        session.terminate()

    def end_idle(self) -> None:
        """Close the sessions that are not in use."""
        for session in list(self._idle):
            self._end(session)

    def close(self) -> None:
        """Close all sessions for good."""
        self._closed = True
        for session in list(self.settings):
            self._end(session)


class SharedConnection(DedicatedConnection):
    """Has a session for the length of each call.

    - `timeout`: seconds for slow work, which waits for locks on the server, as `run` always does.
    - `patience`: seconds for which other statements are repeated behind a lock.
    - `took`: seconds of the last call, without waiting for a session.
    """

    __slots__ = ("_patience", "_pool", "_usual", "took")

    def __init__(
        self, name: str, pool: SessionPool, timeout: float | None = None, patience: float = float("inf")
    ) -> None:
        super().__init__(name, pool.connect, timeout or pool.timeout)
        self._pool = pool
        self._session = pool.own(self._timeout)
        self._usual = pool.impatient if timeout is None else self._session
        self._patience = patience if timeout is None else 0.0
        self.took = 0.0

    def serve(self, term: float) -> None:
        """Note that this role renews leases with this term. Other roles must not keep the pool's sessions from it, so
        the `Pace` applies to them too."""
        self._pool.pace.serve(term)

    def another(self) -> SharedConnection:
        """Return one for short statements of the same purpose, whose calls do not wait for those of this one."""
        return SharedConnection(self._name, self._pool)

    async def connect(self) -> None:
        """See `DedicatedConnection.connect`."""
        self._check_open()
        self._pool.release(await self._pool.acquire(self._timeout))

    async def _run(self, work: Callable[[asyncpg.Connection], Awaitable[T]], timeout: float | None) -> T:
        async with self._lock:
            return await self._once(work, timeout, self._session)

    async def _call(self, work: Callable[[asyncpg.Connection], Awaitable[T]], timeout: float | None) -> T:
        async with self._lock:
            began = time.monotonic()
            pause = 0.01
            while True:
                try:
                    return await self._once(work, timeout, self._usual)
                except BrokerError as error:
                    left = began + min(self._patience, 0.8 * (timeout or self._timeout)) - time.monotonic()
                    if not is_locked(error) or left <= 0:
                        raise
                await asyncio.sleep(min(left, pause * random.uniform(0.5, 1.0)))
                pause = min(3 * pause, 0.5)

    async def _once(
        self, work: Callable[[asyncpg.Connection], Awaitable[T]], timeout: float | None, settings: Mapping[str, str]
    ) -> T:
        pool = self._pool
        self._check_open()
        timeout = timeout and max(timeout, min(timeout * pool.stretch, pool.timeout))
        if (silence := pool.pace.silence * pool.stretch) < (timeout or self._timeout) and settings is pool.impatient:
            timeout = silence
        session = await pool.acquire(self._timeout)
        timer = Deadline(timeout or self._timeout, partial(self._expire, session))
        began = time.monotonic()
        try:
            self._check_open()
            self.pid = session.get_server_pid()
            self._connection = session
            self._expired = False
            if pool.settings[session] is not settings and pool.settings[session] != settings:
                pool.settings[session] = {}
                await configure(session, settings)
                pool.settings[session] = settings
            self.statements += 1
            pool.statements += 1
            result = await work(session)
            if pool.stretch > 1:
                pool.stretch = max(1.0, 0.9 * pool.stretch)
            return result
        except DRIVER_ERRORS as error:
            if self._expired:
                pool.stretch = min(2 * pool.stretch, _MOST_STRETCH)
                pool.pace.failing = True
            if self._expired or isinstance(error, asyncpg.ReadOnlySQLTransactionError):
                pool.end_idle()  # they lead to the same server
            raise self._error(error, timeout) from error
        except asyncio.CancelledError:
            session.terminate()  # or the next caller would wait for the cancellation, and might be hit by it
            raise
        finally:
            timer.cancel()
            self._connection = None
            self.took = time.monotonic() - began
            pool.release(session)


class BorrowedConnection(DedicatedConnection):
    """Keeps a session of the pool from a call until `give_back`. Each transaction has to begin with `settings`."""

    __slots__ = ("_pool", "_settings")

    def __init__(self, name: str, pool: SessionPool, session: dict[str, str]) -> None:
        super().__init__(name, self._borrow, pool.timeout, session)
        self._pool = pool
        differing = {name: value for name, value in self._session.items() if pool.impatient.get(name) != value}
        self._settings = local(differing), local(self._session)

    @property
    def has_session(self) -> bool:
        """True from a call until `give_back`."""
        return self._connection is not None

    @property
    def settings(self) -> str:
        """SQL with the settings that its session lacks."""
        return self._settings[self._connection is not None and self._connection.pooled]

    async def _borrow(self, _name: str, _settings: Mapping[str, str]) -> Session:
        self.give_back()  # a lost one
        return await self._pool.lend()

    def give_back(self) -> None:
        """Return the session. It is closed if it is still in use."""
        if self._lock.locked():
            self.terminate()
        session = self._connection
        self._connection = None
        if session is not None:
            self._pool.take_back(session)

    async def close(self, seconds: float = 2.0) -> None:
        """See `DedicatedConnection.close`."""
        self._closed = True
        self.give_back()
