"""Transactions of handlers, in a file with one writer.

Theory of operation
    Handlers take *turns* with each other and with the other writes of their process, in the order of arrival. They wait
    in the event loop, so no thread is blocked by its own process. A write that the handler itself would wait for is
    refused at once.

    While a handler has the write lock, no process can claim anything. So a renewal only reads, and its write is *owed*.
    The transaction pays before it gives up the lock: with its commit, or after a rollback to its first savepoint.

    Other programs wait for the lock with SQLite's busy handler, which looks only every 100 ms. So while the lock is
    hardly ever free, all processes leave it alone for longer than that, after each full second of their common clock.

    One thread at a time may touch a connection. A statement holds the connection's mutex, and its callbacks need the
    GIL. Much of sqlite3 waits for that mutex while it holds the GIL, so a second thread would freeze the process.
    aiosqlite has a thread of its own, in which our statements then run. All of its calls pass through the transaction.
"""

from __future__ import annotations

import asyncio
import os
import sqlite3
import threading
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Annotated, Any, Final, TypeAlias, TypeVar

from streamfw.brokerkit.sql.database import Work
from streamfw.contracts.store.sql import Loan
from streamfw.contracts.store.transactions import Terms
from streamfw.contracts.store.watch import StatementWatch, ended_within
from streamfw.errors import BrokerError, BrokerRefused, BrokerUnavailable
from streamfw.unit_of_work import current_unit, surrounding_unit
from streamfw.util.cancellation import to_its_end
from streamfw.vocabulary.parameters import UnitConnection

from .errors import BUSY, code_of
from .group_commit import COMMIT, GroupCommit
from .private import Aiosqlite, is_aiosqlite
from .session import is_file, perform
from .settings import Settings
from .worker import Worker

T = TypeVar("T")
Values: TypeAlias = Sequence[object] | Mapping[str, object]
_LONG: Final = 0.02  # seconds with the lock, after which other processes get a chance to take it
_ITSELF: Final = (
    "a transactional handler has the only write lock, so it cannot wait for a write outside of its transaction, such "
    "as a request, or a publish through another broker on this file: do that in after_commit, or in a handler without "
    "transactional="
)
_BRIEF: Final = 0.003  # seconds with the lock that leave enough gaps by themselves
_GAP: Final = 0.11
_NOT_YOURS: Final = (
    "streamfw ends the transaction of a message: a handler must not use commit(), rollback(), executescript() or "
    "`with connection`; put what may fail inside a savepoint"
)


class WriteLock:
    """The write lock within one process. `current`: the transaction whose turn it is."""

    def __init__(self, settings: Settings, writer: Worker) -> None:
        self.settings = settings
        self.writer = writer
        self.file = os.path.realpath(settings.path)
        self.current: SqliteTransaction | None = None
        self._lock = asyncio.Lock()
        self._commits = GroupCommit(writer, self.lock)
        self._since = time.time()
        self._busy = 0.0
        self.guarded: sqlite3.Connection | None = None  # in a handler
        self._authorized: sqlite3.Connection | None = None

    def guard(self, driver: sqlite3.Connection, own: bool) -> None:
        """Refuse commits while it is `guarded`. Setting an authorizer discards the prepared statements."""
        if driver is not self._authorized:
            driver.set_authorizer(self.authorize)
            self._authorized = driver if own else self._authorized
        self.guarded = driver

    def authorize(self, action: int, what: str | None, *_: object) -> int:
        """See ``sqlite3.Connection.set_authorizer``."""
        commits = action == sqlite3.SQLITE_TRANSACTION and what == "COMMIT"
        return sqlite3.SQLITE_DENY if commits and self.guarded is not None else sqlite3.SQLITE_OK

    def lock(self, driver: sqlite3.Connection) -> None:
        """Take the write lock, in the writer's thread. Django has begun, but without the lock."""
        began = time.monotonic()
        self.writer.insist(
            driver, "update streamfw_format set id = id where 0" if driver.in_transaction else "begin immediate"
        )
        self.note_busy(time.monotonic() - began)
        if int(now := time.time()) != int(self._since):
            crowded = self._busy > abs(now - self._since) / 2 > _GAP
            self._since = now
            self._busy = 0.0
            if crowded:
                driver.execute(COMMIT)
                time.sleep(_GAP)
                self.writer.insist(driver, "begin immediate")

    def note_busy(self, seconds: float) -> None:
        """Note a time in which this process had the lock, or waited for it."""
        self._busy += seconds if seconds > _BRIEF else 0.0

    def of_caller(self) -> SqliteTransaction | None:
        """Return the current transaction if the calling task is its handler."""
        return self.current if self.current and getattr(current_unit(), "open", None) is self.current else None

    def waits_for_itself(self) -> str | None:
        """Return why the calling task cannot get a turn, or None."""
        own = getattr(surrounding_unit(), "open", None)  # perhaps of another broker on this file
        locks = isinstance(own, SqliteTransaction) and own.locks(self.file)
        return f"SQLite {self.settings.path}: {_ITSELF}" if locks else None

    async def take(self, limited: bool = True) -> None:
        """Wait for a turn. Raises `BrokerError`. `limited`: at most for `busy_timeout`."""
        if why := self.waits_for_itself():
            raise BrokerRefused(why)
        try:
            async with asyncio.timeout(self.settings.busy_timeout if limited and self.current else None):
                await self._lock.acquire()
        except TimeoutError:
            raise BrokerUnavailable(f"SQLite {self.settings.path}: database is locked; {BUSY}") from None

    def leave(self) -> None:
        """End a turn."""
        self.current = None
        self._lock.release()

    def write(self, work: Work[T]) -> asyncio.Future[T]:
        """Queue work outside of a handler's transaction, while there is no `current` one."""
        return self._commits.write(work)


class SqliteTransaction:
    """See `OpenTransaction`. `moved` is set when it has begun or ended."""

    def __init__(self, write_lock: WriteLock, terms: Terms) -> None:
        self.write_lock = write_lock
        self._writer = write_lock.writer
        self._lender = terms.lender
        self.connection: object = HandlerConnection(self)
        self.loan: Loan | None = None
        self.watch = StatementWatch()
        self.moved = asyncio.Event()
        self._driver: sqlite3.Connection | None = None
        self._aiosqlite: Aiosqlite | None = None
        self._owed: list[Work[object]] = []
        self._active = False
        self._committed = False
        self._ended = False
        self._calls: set[threading.Event] = set()  # queued or running, also after their cancellation
        self._began = 0.0

    def locks(self, file: str) -> bool:
        """Return whether it has its turn on this file."""
        return self.write_lock.current is self and self.write_lock.file == file

    def owe(self, work: Work[object]) -> bool:
        """Promise to run work before the lock is given up. Return False if this transaction does not have it."""
        if self._active:
            self._owed.append(work)
        return self._active

    def _move(self) -> None:
        self.moved.set()
        self.moved = asyncio.Event()

    async def begin(self, first: Work[None] | None) -> None:
        """See `OpenTransaction.begin`."""
        await self.write_lock.take(limited=False)
        self.write_lock.current = self
        if self._lender is not None:
            await self._writer.call(lambda: None)  # earlier writes come first, because an ORM may take the lock at once
            self.loan = await self._lender.lend(None)
            self.watch = self.loan.watch
        self.watch.is_open = lambda: not self.was_ended()
        thread = Aiosqlite(self.loan.driver) if self.loan is not None and is_aiosqlite(self.loan.driver) else None
        await self._writer.call(lambda: self._begin(first, thread))
        if thread is not None:
            self._aiosqlite = thread
            thread.intercept(self._call_of_aiosqlite)
        self._active = True
        self._began = time.monotonic()
        self._move()

    def _begin(self, first: Work[None] | None, thread: Aiosqlite | None) -> None:
        driver = self._writer.connection
        if self.loan is not None:
            lent = thread.plain if thread else self.loan.driver
            path = self.write_lock.settings.path
            if not isinstance(lent, sqlite3.Connection) or not is_file(lent, path):
                raise BrokerRefused(f"SQLite {path}: the ORM uses another database: give both the same file")
            driver = lent
        self._driver = driver
        self.write_lock.lock(driver)
        if first is not None:
            perform(first, driver)
        driver.execute("savepoint streamfw")
        self.write_lock.guard(driver, own=self.loan is None)

    def explained(self, error: Exception) -> BrokerError | None:
        """See `OpenTransaction.explained`."""
        denied = not isinstance(error, BrokerError) and code_of(error.__cause__ or error) == sqlite3.SQLITE_AUTH
        return BrokerRefused(_NOT_YOURS) if denied else None

    def was_ended(self) -> bool:
        """See `OpenTransaction.was_ended`. SQLite also ends one by itself, for example on a full disk.

        The answer is that of the last call. Only the connection of a blocking ORM is asked, while no thread uses it.
        """
        driver = self._driver
        if driver is None:
            return True
        if self.loan is not None and self._aiosqlite is None and not self._calls and not self.watch.running:
            self._ended = not driver.in_transaction
        return self._ended

    def _open(self) -> sqlite3.Connection:
        if self._driver is None or not self._driver.in_transaction:
            raise ended_within()
        return self._driver

    def _in_turn(self, function: Callable[[], T], translate: bool = True) -> Awaitable[T]:
        """Queue a call behind the handler's statements. Those of aiosqlite run in a thread of its own."""
        lent = self._aiosqlite
        if lent is None or not lent.is_running:
            return self._writer.call(function, translate)
        return lent.call_directly(partial(self._writer.translating, function) if translate else function)

    async def _call_of_aiosqlite(self, function: Callable[..., T], *args: object, **kwargs: object) -> T:
        """Takes each call of aiosqlite. SQLAlchemy does not report every call, such as the fetches of a stream. And a
        statement may be queued behind one that ends the transaction."""

        def run() -> T:
            if getattr(function, "__name__", "").lstrip("_").startswith("execute"):
                self._open()
            return function(*args, **kwargs)

        return await self._interruptible(run, translate=False)

    async def call(self, function: Callable[[sqlite3.Connection], T], translate: bool = False) -> T:
        """Call a function with the open connection, in its thread. A cancellation interrupts its statement."""
        return await self._interruptible(lambda: function(self._open()), translate)

    async def _interruptible(self, function: Callable[[], T], translate: bool) -> T:
        cancelled = threading.Event()

        def run() -> T:
            driver = self._driver
            try:
                if driver is not None:
                    driver.set_progress_handler(cancelled.is_set, 100_000)
                return function()
            finally:
                self._ended = driver is None or not _after_call(driver)
                self._calls.discard(cancelled)

        self._calls.add(cancelled)
        try:
            return await self._in_turn(run, translate)
        except asyncio.CancelledError:
            cancelled.set()
            raise

    async def run(self, work: Work[T]) -> T:
        """See `OpenTransaction.run`."""
        return await self.call(lambda driver: perform(work, driver), translate=True)

    async def commit(self, last: Work[None] | None) -> None:
        """See `OpenTransaction.commit`."""
        self._active = False
        self.watch.end()
        await self._in_turn(lambda: self._commit(last))

    def _commit(self, last: Work[None] | None) -> None:
        driver = self._open()
        self.write_lock.guarded = None
        if self.loan is not None:  # it is gone if the driver has begun another transaction
            driver.execute("release streamfw")
        for work in (*self._owed, *filter(None, [last])):
            perform(work, driver)
        self._end(driver, COMMIT)
        self._driver = None
        self._committed = True
        self._owed = []

    def _roll_back(self) -> None:
        driver = self._driver
        self.write_lock.guarded = None
        try:
            if driver is not None and self._owed and driver.in_transaction:
                driver.execute("rollback to streamfw")
                self._commit(None)
                driver = None
        finally:
            self._driver = None
            self._committed = False
            if driver is not None:
                self._end(driver, "rollback")

    def _end(self, driver: sqlite3.Connection, sql: str) -> None:
        """With ``autocommit=True`` the driver's methods do nothing, and with False they need an open transaction."""
        if driver.in_transaction:
            driver.execute(sql)
        if self.loan is not None:
            driver.set_authorizer(None)
        if getattr(driver, "autocommit", None) is False:
            driver.execute("begin")

    async def close(self) -> None:
        """See `OpenTransaction.close`."""
        if self.write_lock.current is not self:
            return
        self._active = False
        self.watch.end()
        self.write_lock.note_busy(time.monotonic() - self._began if self._began else 0.0)
        if self._committed and self.loan is None and time.monotonic() - self._began < _LONG:
            self._leave()
        else:
            await to_its_end(self._close())

    async def _close(self) -> None:
        try:
            if not self._committed:
                with suppress(BrokerError):
                    await self._in_turn(self._roll_back)
            for work in self._owed:  # SQLite or the ORM had ended the transaction
                with suppress(BrokerError):  # the next renewal reports it
                    await self.write_lock.write(work)
            if self._began and time.monotonic() - self._began >= _LONG:
                await asyncio.sleep(0.003)
        finally:
            self._leave()
            if self._aiosqlite is not None:
                self._aiosqlite.release()
                self._aiosqlite = None
            if self.loan is not None:  # its hooks may publish
                await self.loan.close(self._committed)

    def _leave(self) -> None:
        self.write_lock.leave()
        self._move()


class HandlerConnection:
    """The transaction of a message. Statements have ``?`` or ``:name`` for values, and raise the errors of sqlite3."""

    def __init__(self, transaction: SqliteTransaction) -> None:
        self._transaction = transaction

    async def execute(self, sql: str, values: Values = ()) -> int:
        """Execute a statement, and return the number of rows that it has changed."""
        sql = self._transaction.watch.cleaned(sql)

        def run(driver: sqlite3.Connection) -> int:
            cursor = driver.execute(sql, values)
            cursor.fetchall()
            return cursor.rowcount

        return await self._watched(run, sql)

    async def executemany(self, sql: str, rows: Iterable[Values]) -> int:
        """Execute a statement for each row of values."""
        return await self._watched(lambda driver: driver.executemany(sql, rows).rowcount)

    async def fetch(self, sql: str, values: Values = ()) -> list[sqlite3.Row]:
        """Return the rows of a statement."""

        def run(driver: sqlite3.Connection) -> list[Any]:
            cursor = driver.cursor()
            cursor.row_factory = sqlite3.Row
            return cursor.execute(sql, values).fetchall()

        return await self._watched(run, sql)

    async def call(self, function: Callable[[sqlite3.Connection], T]) -> T:
        """Call a blocking function with the connection of sqlite3, in its thread. It cannot end the transaction:
        that raises `BrokerRefused`. Its ``row_factory`` and ``text_factory`` last until it returns."""
        return await self._watched(lambda driver: _guarded(function, driver, self._transaction.write_lock))

    async def _watched(self, function: Callable[[sqlite3.Connection], T], sql: str = "") -> T:
        with self._transaction.watch.statement(sql):
            return await self._transaction.call(function)


def _after_call(driver: sqlite3.Connection) -> bool:
    """Remove the progress handler, and return whether the transaction is still open."""
    try:
        driver.set_progress_handler(None, 0)
    except sqlite3.ProgrammingError:  # it was closed
        return False
    return driver.in_transaction


def _guarded(function: Callable[[sqlite3.Connection], T], driver: sqlite3.Connection, write_lock: WriteLock) -> T:
    """Call a function of the service. After a commit of its own, each retry would repeat its writes."""
    factories = driver.row_factory, driver.text_factory
    driver.set_authorizer(lambda action, *_: sqlite3.SQLITE_DENY if action == sqlite3.SQLITE_TRANSACTION else 0)
    try:
        return function(driver)
    except sqlite3.DatabaseError as error:
        if code_of(error) != sqlite3.SQLITE_AUTH:
            raise
        raise BrokerRefused(_NOT_YOURS) from error
    except StopIteration as error:  # a future cannot carry it, so the handler would wait for ever
        raise RuntimeError("the function raised StopIteration") from error
    finally:
        driver.set_authorizer(write_lock.authorize)
        driver.row_factory, driver.text_factory = factories


Transaction: TypeAlias = Annotated[HandlerConnection, UnitConnection()]
"""Marks a parameter that receives the transaction that also settles the message (``transactional=True``)."""
