"""A thread with one connection to the file."""

from __future__ import annotations

import asyncio
import os
import queue
import random
import sqlite3
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, TypeAlias, TypeVar

from streamfw.errors import BrokerClosed, BrokerRefused

from .errors import code_of, translated
from .settings import Settings

T = TypeVar("T")
_Job: TypeAlias = tuple[Callable[[], object], asyncio.Future[Any], asyncio.AbstractEventLoop]
WATCH: Final = 0.05  # seconds between two looks for commits of other connections


class Files:
    """The database and its log, as the first connection has found them. What is written to removed ones is lost."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._inodes = dict[str, int]()

    def note(self) -> None:
        """Remember them. The log lasts while a connection that has read is open."""
        paths = self._path, f"{os.path.realpath(self._path)}-wal"
        self._inodes = self._inodes or {path: _inode(path) for path in paths}

    def check(self) -> None:
        """Raise `BrokerRefused` if one was removed or replaced."""
        for path, inode in self._inodes.items():
            if _inode(path) != inode:
                raise BrokerRefused(f"SQLite {path}: the file was removed or replaced: stop the app before you do that")


class Worker:
    """Calls functions one after another. Only they may use `connection` and the other blocking methods.

    `changed` is called in the event loop after another connection has committed.
    """

    def __init__(self, settings: Settings, files: Files, changed: Callable[[], None] | None = None) -> None:
        self._settings = settings
        self._files = files
        self._changed = changed
        self._jobs: queue.SimpleQueue[_Job | None] = queue.SimpleQueue()
        self._ended: asyncio.Future[None] | None = None
        self._connection: sqlite3.Connection | None = None
        self._version = 0
        self._closed = False

    def call(self, function: Callable[[], T], translate: bool = True) -> asyncio.Future[T]:
        """Queue a call. It also runs if the future is cancelled. `translate`: errors of sqlite3 become ours."""
        self.require_open()
        loop = asyncio.get_running_loop()
        if self._ended is None:
            self._ended = loop.create_future()
            threading.Thread(target=self._serve, args=[self._ended], name="streamfw sqlite", daemon=True).start()
        future: asyncio.Future[T] = loop.create_future()
        self._jobs.put(((lambda: self.translating(function)) if translate else function, future, loop))
        return future

    def require_open(self) -> None:
        """Raise `BrokerClosed` after `close`."""
        if self._closed:
            raise BrokerClosed(f"the connection to SQLite {self._settings.path} was closed")

    def translating(self, function: Callable[[], T]) -> T:
        """Call a function in this thread. Errors of sqlite3 become ours."""
        try:
            return function()
        except (sqlite3.Error, UnicodeError, OverflowError) as error:
            raise translated(error, self._settings.path) from error

    def _serve(self, ended: asyncio.Future[None]) -> None:
        tell = ended.get_loop().call_soon_threadsafe
        look_at = 0.0
        with suppress(RuntimeError):  # the event loop was closed
            try:
                while self._serve_one():
                    if self._changed is not None and time.monotonic() >= look_at:
                        look_at = time.monotonic() + WATCH / 2
                        if self._has_changed():
                            tell(self._changed)
            finally:
                if self._connection is not None:
                    self._connection.close()
            tell(_answer, ended, None, None)

    def _serve_one(self) -> bool:
        try:
            job = self._jobs.get(timeout=WATCH if self._changed else None)
        except queue.Empty:
            return True
        if job is None:
            return False
        # The answer goes to the loop of the caller. If another loop set the future, the caller would not wake up.
        function, future, loop = job
        try:
            try:
                result = function()
            except BaseException as error:
                loop.call_soon_threadsafe(_answer, future, None, error)
            else:
                loop.call_soon_threadsafe(_answer, future, result, None)
        except RuntimeError:  # that loop was closed
            if self._ended is None or self._ended.get_loop() is loop:
                raise
        return True

    def _has_changed(self) -> bool:
        before = self._version
        if self._connection is not None:
            with suppress(sqlite3.Error):  # the next claim reports it
                self._version = self._connection.execute("pragma data_version").fetchall()[0][0]
        return self._version != before

    @property
    def connection(self) -> sqlite3.Connection:
        """The connection, opened on first use. Raises `BrokerRefused`; see `Files`."""
        self._files.check()
        if self._connection is None:
            self._connection = self._open()
            self._files.note()
        return self._connection

    def _open(self) -> sqlite3.Connection:
        waits = 0 if self._changed else self._settings.busy_timeout  # the writer uses `insist`
        connection = sqlite3.connect(self._settings.path, timeout=waits, isolation_level=None, cached_statements=256)
        try:
            mode = self.insist(connection, "pragma journal_mode = wal")[0][0]
            if mode != "wal":
                raise BrokerRefused(f"SQLite {self._settings.path}: WAL mode is not available: use a local disk")
            for sql in (*self._settings.pragmas, "pragma schema_version"):  # a read opens the log
                self.insist(connection, sql)
        except BaseException:
            connection.close()
            raise
        return connection

    def insist(self, connection: sqlite3.Connection, sql: str) -> list[Any]:
        """Execute a statement that needs the write lock. SQLite's own pauses grow to 100 ms, in which a busy process
        takes the lock again and again."""
        until = time.monotonic() + self._settings.busy_timeout
        while True:
            try:
                return connection.execute(sql).fetchall()
            except sqlite3.OperationalError as error:
                if code_of(error) != sqlite3.SQLITE_BUSY or self._closed or time.monotonic() > until:
                    raise
            time.sleep(random.uniform(0.0005, 0.002))

    async def close(self) -> None:
        """Finish the queued calls without waiting for locks, and close the connection."""
        self._closed = True
        self._jobs.put(None)
        if self._ended is not None:
            await asyncio.wait([self._ended], timeout=5)


def _inode(path: str) -> int:
    try:
        return os.stat(path).st_ino
    except OSError:
        return -1


def _answer(future: asyncio.Future[Any], result: object, error: BaseException | None) -> None:
    if future.done():
        return
    if error is None:
        future.set_result(result)
    else:
        future.set_exception(error)
