"""The file as a `Database`: one thread writes, and another one reads."""

from __future__ import annotations

import logging
import sqlite3
from collections.abc import Callable
from typing import TypeVar

from streamfw.brokerkit.leases.table import Failure
from streamfw.brokerkit.sql.database import Database, Work
from streamfw.contracts.store.transactions import Terms
from streamfw.errors import BrokerError, BrokerRefused

from .errors import failure
from .session import SqliteDialect, perform
from .settings import Settings
from .transaction import SqliteTransaction, WriteLock
from .worker import Files, Worker

T = TypeVar("T")


class SqliteDatabase(Database):
    """See `Database`, and `transaction` for the write lock. `changed`: see `Worker`."""

    dialect = SqliteDialect()
    log = logging.getLogger("streamfw.sqlite")

    def __init__(self, settings: Settings, changed: Callable[[], None]) -> None:
        if sqlite3.sqlite_version_info < (3, 30):  # it has no `nulls last`, and before 3.26 no `table_xinfo`
            old = f"Python's library SQLite {sqlite3.sqlite_version} is too old: upgrade it to 3.30 or later"
            if sqlite3.sqlite_version_info < (3, 24):  # it has no upsert
                raise BrokerRefused(old)
            self.log.warning("%s, or your own tables may fail, and their rows without a due time come first", old)
        files = Files(settings.path)
        self._reader = Worker(settings, files)
        self._writer = Worker(settings, files, changed)
        self.write_lock = WriteLock(settings, self._writer)

    async def read(self, work: Work[T]) -> T:
        """See `Database.read`."""
        return await self._reader.call(lambda: perform(work, self._reader.connection))

    async def call_in_reader(self, function: Callable[[], T]) -> T:
        """Call a blocking function. A `SyncApp` stops in ``atexit``, when executors no longer accept work."""
        return await self._reader.call(function)

    async def write(self, work: Work[T]) -> T:
        """See `Database.write`."""
        await self.write_lock.take()
        self.write_lock.leave()  # the thread keeps the order
        return await self.write_lock.write(work)

    async def renew(self, work: Work[T], meanwhile: Work[T]) -> T:
        """See `Database.renew`."""
        while (current := self.write_lock.current) is not None:
            if current.owe(work):
                return await self.read(meanwhile)
            await current.moved.wait()
        return await self.write_lock.write(work)

    async def join(self, work: Work[T]) -> T:
        """See `Database.join`."""
        own = self.write_lock.of_caller()
        if own is None:
            return await self.write(work)
        own.watch.uses += 1  # so that the rollback of a joined session does not undo it unnoticed
        return await own.run(work)

    def transaction(self, terms: Terms) -> SqliteTransaction:
        """See `Database.transaction`."""
        return SqliteTransaction(self.write_lock, terms)

    def failure(self, error: BrokerError) -> Failure | None:
        """See `Database.failure`."""
        return failure(error)

    async def close(self) -> None:
        """See `Database.close`."""
        await self._reader.close()
        await self._writer.close()
