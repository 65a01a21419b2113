"""Publishes in the caller's own transaction: ``publish(.., using=connection)``.

The connection may be one of sqlite3, aiosqlite, Django or SQLAlchemy.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence
from contextlib import closing
from functools import partial
from typing import Any, Final, TypeVar

from streamfw.brokerkit.sql.connection import SqlConnection, check_format
from streamfw.brokerkit.sql.database import Session, Work
from streamfw.brokerkit.sql.jobs import SqlRecords
from streamfw.brokerkit.sql.queues import Queues
from streamfw.brokerkit.store.caller_unit import CallerUnit, Committed
from streamfw.contracts.store.jobs import Records
from streamfw.contracts.store.transactions import Transactions
from streamfw.errors import BrokerError, BrokerRefused, PublishError, Unsupported
from streamfw.message import Outgoing
from streamfw.orm.drivers import callers_of, no_transaction
from streamfw.outcome import Outcome

from .connection import migrate
from .private import Aiosqlite, is_aiosqlite
from .session import is_file, perform
from .transaction import HandlerConnection

__all__ = ["CallerTransaction"]

T = TypeVar("T")
_TAKE_LOCK: Final = "update streamfw_format set id = id where 0"


def _is_locked_out(connection: sqlite3.Connection, sql: str) -> bool:
    try:
        connection.execute(sql)
    except sqlite3.OperationalError as error:
        return "locked" in str(error)
    return False


def _in_empty_tables(reading: Work[T]) -> T:
    with closing(sqlite3.connect(":memory:")) as empty:
        perform(migrate, empty)
        return perform(reading, empty)


class CallerTransaction(CallerUnit):
    """The transaction of a connection that does not belong to streamfw. The caller commits it or rolls it back."""

    publishes = True

    def __init__(self, using: Any, path: str, queues: Queues) -> None:
        self._path, self._queues = path, queues
        self.connection, self._callers = using, callers_of(using, ("sqlite",))
        if self._callers[0].bind is None:
            self._check(self._callers[0].plain)

    def _check(self, driver: Any) -> None:
        if isinstance(driver, HandlerConnection):
            return
        if not isinstance(driver, sqlite3.Connection) and not is_aiosqlite(driver):
            raise Unsupported(
                f"using={type(driver).__name__}: a connection of sqlite3, aiosqlite or Django, or a session or "
                "connection of SQLAlchemy, to the broker's SQLite file is needed"
            )

    async def _run(self, work: Work[T], writes: bool = True) -> T:
        """Errors of sqlite3 are raised as they are, like those of the caller's own statements."""

        def run(driver: sqlite3.Connection) -> list[T]:
            if not is_file(driver, self._path):
                return []
            if writes and not driver.in_transaction:  # sqlite3 begins one at a write, unless it commits each
                if driver.isolation_level is None or getattr(driver, "autocommit", None) is True:
                    raise no_transaction("execute BEGIN IMMEDIATE first")
                driver.execute("begin immediate")
            return [perform(work, driver)]

        for caller in self._callers:
            self._check(driver := await caller.driver())
            if isinstance(driver, HandlerConnection):
                results = await driver.call(run)
            elif isinstance(driver, sqlite3.Connection):
                results = run(driver)
            else:
                thread = Aiosqlite(driver)
                results = await thread.call(run, thread.plain)
            if results:
                return results[0]
        raise BrokerRefused(f"using=: this connection leads to another database than SQLite {self._path}")

    async def publish(self, messages: Sequence[Outgoing]) -> Sequence[PublishError | None]:
        """See `UnitOfWork.publish`."""
        storing = partial(self._queues.store, messages=messages)
        return await self._write(storing, added_tables=any(one.unique for one in messages))

    def jobs(self) -> Records:
        """See `CallerUnit.jobs`."""
        return SqlRecords(self._queues.dialect, self._read, self._write)

    async def _read(self, reading: Work[T]) -> T:
        """It takes no lock and creates no table. A file without our tables has no records."""
        try:
            return await self._run(reading, writes=False)
        except sqlite3.OperationalError as error:
            if not str(error).startswith("no such table"):
                raise
        return _in_empty_tables(reading)

    async def _write(self, writing: Work[T], added_tables: bool = True) -> T:
        """No process of the app may have run yet, so this creates missing tables."""

        async def work(session: Session) -> T:
            try:  # a write comes first: SQLite does not wait for the lock in a transaction that has read
                await session.run(_TAKE_LOCK)
            except sqlite3.OperationalError as error:
                if not str(error).startswith("no such table"):
                    raise
                await migrate(session)
            await (migrate if added_tables else check_format)(session)
            return await writing(session)

        return await self._run(work)

    def blocks_others(self) -> bool:
        """See `CallerUnit.blocks_others`. sqlite3 does not tell. So the lock is the caller's if the caller can write at
        once, and another connection cannot."""
        own = self._callers[0].plain
        if not isinstance(own, sqlite3.Connection) or not is_file(own, self._path):
            return False
        with closing(sqlite3.connect(self._path, timeout=0, isolation_level=None)) as other:
            if not _is_locked_out(other, "begin immediate"):
                return False
        ((patience,),) = own.execute("pragma busy_timeout").fetchall()
        own.execute("pragma busy_timeout = 0")
        try:
            return not _is_locked_out(own, _TAKE_LOCK)
        finally:
            own.execute(f"pragma busy_timeout = {patience}")

    async def witness(self, messages: Sequence[Outgoing], emitted: bool) -> Committed:
        """See `CallerUnit.witness`."""

        async def committed(connection: Transactions) -> set[str]:
            assert isinstance(connection, SqlConnection)
            return await connection.stored_ids(messages[0].name) & {one.message_id for one in messages}

        return committed

    async def finish(self, outcome: Outcome) -> None:
        """Never called, because the caller ends the transaction."""
        raise BrokerError("the caller ends this transaction")
