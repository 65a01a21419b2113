"""A connection for one purpose, which reconnects by itself.

It connects when it is first used, and once more within a call if it was lost. An interrupted statement is never
repeated here, because nobody knows whether it took effect, and only the caller can decide what to do.

Every statement has a time limit. The server's own limits (``lock_timeout``, ``statement_timeout``) are slightly
shorter, so a locked table costs no connection. If the server does not answer at all, the connection is closed.
Cancelling the statement would need another connection to a server that may be unreachable.

A cancellation can come between a ``begin`` and its answer. The transaction would then stay open, and nothing that later
calls write would commit. So a cancelled call closes the connection, unless the call was a single statement.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar

import asyncpg

from streamfw.errors import BrokerClosed, BrokerError, BrokerUnavailable
from streamfw_postgres.errors import DRIVER_ERRORS, breaks_connection, translated

from .deadline import Deadline
from .settings import Session, own_settings

T = TypeVar("T")
Connector = Callable[[str, Mapping[str, str]], Awaitable[Session]]
"""Connects for a purpose, with settings for the session. Raises `BrokerError`."""


class Cut(BrokerUnavailable):
    """The connection was lost during a statement, which may have taken effect."""


async def _closed_if_cancelled(work: Callable[[asyncpg.Connection], Awaitable[T]], connection: asyncpg.Connection) -> T:
    try:
        return await work(connection)
    except asyncio.CancelledError:
        with suppress(asyncpg.InterfaceError):  # a pool has taken its lost connection back
            connection.terminate()
        raise


class DedicatedConnection:
    """One connection, with one statement at a time. `statements` counts them."""

    __slots__ = (
        "_closed",
        "_connect",
        "_connection",
        "_expired",
        "_lock",
        "_name",
        "_session",
        "_timeout",
        "pid",
        "refused",
        "statements",
    )

    def __init__(self, name: str, connect: Connector, timeout: float, session: dict[str, str] | None = None) -> None:
        self._session = {**own_settings(timeout), **(session or {})}
        self._name = name
        self._connect = connect
        self._timeout = timeout
        self._connection: Session | None = None
        self._lock = asyncio.Lock()
        self._closed = False
        self._expired = False
        self.pid = 0
        self.refused: dict[str, float] = {}  # see `fetch_facts`
        self.statements = 0

    @property
    def busy(self) -> bool:
        """True during a call."""
        return self._lock.locked()

    async def fetch(self, sql: str, *args: Any, timeout: float | None = None) -> list[asyncpg.Record]:
        """Return the rows of a statement. Raises `BrokerError`, with asyncpg's error as its cause."""
        return await self._call(lambda c: c.fetch(sql, *args), timeout)

    async def row(self, sql: str, *args: Any, timeout: float | None = None) -> asyncpg.Record:
        """Return the only row of a statement that always has one."""
        return (await self._call(lambda c: c.fetch(sql, *args), timeout))[0]

    async def value(self, sql: str, *args: Any, timeout: float | None = None) -> Any:
        """Return the first column of the first row."""
        return await self._call(lambda c: c.fetchval(sql, *args), timeout)

    async def count(self, sql: str, *args: Any, timeout: float | None = None) -> int:
        """Return how many rows a statement has changed, from its command tag (``DELETE 200``)."""
        status: str = await self._call(lambda c: c.execute(sql, *args), timeout)
        return int(status.rpartition(" ")[2])

    async def run(self, work: Callable[[asyncpg.Connection], Awaitable[T]], timeout: float | None = None) -> T:
        """Run several statements together, under one time limit."""
        task = asyncio.current_task()
        assert task is not None
        cancellations = task.cancelling()
        try:
            return await self._run(work, timeout)
        except BrokerError as error:
            if task.cancelling() > cancellations:  # the error of a failed rollback has replaced it
                raise asyncio.CancelledError from error
            raise

    async def atomically(self, work: Callable[[asyncpg.Connection], Awaitable[T]], timeout: float | None = None) -> T:
        """Run several statements in a transaction: the open one, or a new one that counts as a single statement."""

        async def in_transaction(connection: asyncpg.Connection) -> T:
            if connection.is_in_transaction():
                return await work(connection)
            await connection.execute("begin")
            try:
                result = await work(connection)
            except asyncpg.PostgresError:
                if not connection.is_closed():
                    await connection.execute("rollback")
                raise
            except BaseException:
                connection.terminate()
                raise
            await connection.execute("commit")
            return result

        return await self._call(partial(_closed_if_cancelled, in_transaction), timeout)

    def _run(self, work: Callable[[asyncpg.Connection], Awaitable[T]], timeout: float | None) -> Awaitable[T]:
        return self._call(partial(_closed_if_cancelled, work), timeout)

    def serve(self, term: float) -> None:
        """Note that this role renews leases with this term; see `SharedConnection.serve`."""

    async def connect(self) -> None:
        """Connect if necessary. Raises `BrokerError`."""
        async with self._lock:
            await self._connected()

    async def _call(self, work: Callable[[asyncpg.Connection], Awaitable[T]], timeout: float | None) -> T:
        async with self._lock:
            connection = self._connection
            if connection is None or connection.is_closed():
                connection = await self._connected()
            timer = Deadline(timeout or self._timeout, partial(self._expire, connection))
            self.statements += 1
            try:
                return await work(connection)
            except DRIVER_ERRORS as error:
                raise self._error(error, timeout) from error
            finally:
                timer.cancel()

    def _error(self, error: BaseException, timeout: float | None) -> BrokerError:
        if self._closed:
            return BrokerClosed("the connection to Postgres was closed")
        if self._expired:
            self._expired = False
            return Cut(f"Postgres: {self._name}: no answer for {timeout or self._timeout:g} s")
        if isinstance(error, asyncpg.ReadOnlySQLTransactionError):
            self.terminate()  # the address may lead to the primary by now
        known = translated(error, self._name)
        return Cut(str(known)) if known.transient and breaks_connection(error) else known

    def _expire(self, connection: asyncpg.Connection) -> None:
        self._expired = True
        connection.terminate()

    async def _connected(self) -> Session:
        self._check_open()
        if self._connection is None or self._connection.is_closed():
            self._expired = False
            self._connection = await self._connect(self._name, self._session)
            self.pid = self._connection.get_server_pid()
            self._check_open()  # it may have been closed meanwhile
        return self._connection

    def _check_open(self) -> None:
        if self._closed:
            self.terminate()
            raise BrokerClosed("the connection to Postgres was closed")

    def terminate(self) -> None:
        """Close the connection now, whatever runs on it. The next call connects again."""
        if self._connection is not None:
            self._connection.terminate()

    async def close(self, seconds: float = 2.0) -> None:
        """Close the connection for good. Waits at most `seconds` for the server, and never raises."""
        self._closed = True
        connection = self._connection
        self._connection = None
        if connection is None or connection.is_closed():
            return
        if self._lock.locked():  # a statement is running, and its caller gets BrokerClosed
            connection.terminate()
            return
        try:
            await connection.close(timeout=seconds)
        except DRIVER_ERRORS:
            connection.terminate()


class PinnedConnection(DedicatedConnection):
    """Uses one session that belongs to the caller, and never another one."""

    __slots__ = ()

    def __init__(self, name: str, session: Session, timeout: float) -> None:
        async def lost(purpose: str, _: Mapping[str, str]) -> Session:
            raise Cut(f"Postgres: {purpose}: the connection was lost")

        super().__init__(name, lost, timeout)
        self._connection = session

    async def _call(self, work: Callable[[asyncpg.Connection], Awaitable[T]], timeout: float | None) -> T:
        try:
            return await super()._call(work, timeout)
        except asyncpg.InterfaceError as error:  # a pool has taken its lost connection back
            raise Cut(f"Postgres: {self._name}: the connection was lost") from error

    async def close(self, seconds: float = 2.0) -> None:
        """Stop using the session. It is ended only if a statement is running."""
        if self._lock.locked():
            self.terminate()
        self._connection = None
