"""Lends connections of psycopg to the transactions of handlers that take one as a parameter.

    @subscriber("orders", transactional=True)
    def ship(order: int, conn: psycopg.Connection) -> None:
        conn.execute("insert into shipment values (%s)", [order])

It takes the place of an ORM, so the store runs the transaction as it does on an ORM's connection. The handler gets a
handle of the connection; see `streamfw.orm.psycopg_handles`.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import cast

import psycopg
from psycopg.pq import TransactionStatus

from streamfw.brokerkit.keepalive import has_hung_up
from streamfw.contracts.store.sql import Loan, Origin, Undo
from streamfw.contracts.store.watch import StatementWatch
from streamfw.errors import Unsupported
from streamfw.orm.base import SESSION, Orm
from streamfw.orm.databases import UNKNOWN_DATABASE, DatabaseKeys, keys_of_driver
from streamfw.orm.psycopg_handles import Handle, new_handle
from streamfw.outcome.call_result import reason_to_undo, reraise_unless_success
from streamfw.outcome.reading import MAY_SUCCEED
from streamfw.private.psycopg import Driver
from streamfw_postgres.sessions.pool import HandlerPool


class PsycopgLender(Orm):
    """A pool of blocking or of async connections to the database of the broker `store`, of at most its `pool_size`."""

    driver = "psycopg"

    def __init__(self, store: str, blocking: bool) -> None:
        super().__init__(store)
        self._blocking = blocking
        self.session = psycopg.Connection if blocking else psycopg.AsyncConnection
        self.name = f"{'' if blocking else 'async '}connections of psycopg in {store}"
        self._idle: list[Driver] = []
        self._capacity: asyncio.Semaphore | None = None  # exists from the first loan until `close`
        self.waiter_count = 0

    async def _lend(self, origin: Origin | None) -> Loan:
        pool = cast(HandlerPool, origin)
        if self._capacity is None:
            self._capacity = asyncio.Semaphore(pool.size)
        capacity = self._capacity
        self.waiter_count += 1
        try:
            await capacity.acquire()
        finally:
            self.waiter_count -= 1
        try:
            driver = self._pop_idle() or cast(Driver, await pool.connect_psycopg(self._blocking))
        except BaseException:
            capacity.release()
            raise
        return _PsycopgLoan(self, driver, capacity)

    def _pop_idle(self) -> Driver | None:
        """Return the idle connection that was used last. Close those that the server has ended, as at a restart."""
        while self._idle:
            driver = self._idle.pop()
            if not has_hung_up(driver.fileno()):
                return driver
            driver.pgconn.finish()
        return None

    def take_back(self, driver: Driver, is_reusable: bool) -> None:
        """Keep a connection for the next transaction, or close it."""
        if is_reusable and self._capacity is not None:
            self._idle.append(driver)
        elif not driver.lock.locked():  # closing would free it under a thread or task that still uses it
            driver.pgconn.finish()

    def close_idle(self) -> None:
        """Close the connections that no transaction has."""
        while self._idle:
            driver = self._idle.pop()
            driver.pgconn.finish()

    async def close(self) -> None:
        """Close the idle connections, and the others when they come back."""
        self._capacity = None
        self.close_idle()


def _checked(handle: Handle, result: object) -> object:
    """Return a handler's `result`, unless it is a success whose work cannot be stored."""
    if reason_to_undo(result) is None:
        handle.refuse_success()
    return result


class _PsycopgLoan(Loan):
    """A connection of `lender` for one transaction. It has one of the places of `capacity`."""

    driver: Driver  # pyright: ignore[reportIncompatibleVariableOverride]
    _may_prepare = True

    def __init__(self, lender: PsycopgLender, driver: Driver, capacity: asyncio.Semaphore) -> None:
        self._lender = lender
        self._capacity = capacity
        self.driver = driver
        self.watch = StatementWatch()
        self._handle: Handle | None = None  # that of the handler that is running

    def call(self, handler: Callable[..., object], args: Sequence[object], kwargs: Mapping[str, object]) -> object:
        """See `Loan.call`. Each call has a handle of its own."""
        handle = new_handle(self.driver, self.watch)
        self._handle = handle
        bound_handler = partial(
            handler,
            *(handle if argument is SESSION else argument for argument in args),
            **{name: handle if argument is SESSION else argument for name, argument in kwargs.items()},
        )
        if isinstance(self.driver, psycopg.AsyncConnection):
            return self._call_async(cast("Callable[[], Awaitable[object]]", bound_handler), handle)
        try:
            return _checked(handle, bound_handler())
        except MAY_SUCCEED as raised:  # `Ack` and `PartialFailure`, which can mean success
            return _checked(handle, reraise_unless_success(raised))
        finally:
            self._revoke(handle)

    async def _call_async(self, handler: Callable[[], Awaitable[object]], handle: Handle) -> object:
        try:
            return _checked(handle, await handler())
        except MAY_SUCCEED as raised:
            return _checked(handle, reraise_unless_success(raised))
        finally:
            self._revoke(handle)

    def _revoke(self, handle: Handle) -> None:
        handle.revoke()
        self._handle = None

    def handle(self) -> object:
        """Return the handler's connection. Middleware gets the driver's. See `Loan.handle`."""
        return self._handle or self.driver

    def _covers(self, using: object) -> bool:
        """See `Loan._covers`. A publish that names the handler's connection counts as its write."""
        if self._handle is not None and using is self._handle:
            self._handle.uncommitted.record_write()
        return super()._covers(using)

    def _current_connection(self) -> object:
        return self.handle()

    def _database_keys(self) -> DatabaseKeys:
        return keys_of_driver("postgresql", self.driver) or UNKNOWN_DATABASE

    def _idle_discarder(self) -> Callable[[], None]:
        return self._lender.close_idle

    async def join(self, for_step: bool = False) -> None:
        """Record a publish or a step, which a rollback of the connection would undo. See `Loan.join`."""
        if self._handle is not None:
            self._handle.refuse_if_rolled_back()
            self._handle.uncommitted.record_other_work()

    async def forget_call(self) -> None:
        """Do nothing, because a call leaves no state outside of the database."""

    async def savepoint(self, name: str) -> Undo:
        """Raise `Unsupported`. On the memory broker, the test supplies the connection."""
        raise Unsupported("a connection of psycopg is lent only to a transaction of Postgres")

    def _may_continue(self) -> bool:
        return not self._lender.waiter_count

    def _successor(self) -> Loan:
        return _PsycopgLoan(self._lender, self.driver, self._capacity)

    async def end(self, commit: bool) -> None:
        """Return the connection, whose transaction the store has ended. See `Loan.end`."""
        self._capacity.release()
        if self._is_stale:
            self._lender.close_idle()
        is_idle = self.driver.pgconn.transaction_status == TransactionStatus.IDLE
        self._lender.take_back(self.driver, is_reusable=is_idle and not self.lost)
