"""The private parts of aiosqlite that streamfw uses. This module does not import aiosqlite."""

from __future__ import annotations

import sqlite3
import sys
from collections.abc import Awaitable, Callable
from typing import Any, Final, TypeVar

from streamfw.brokerkit.private import PrivateParts

T = TypeVar("T")

AIOSQLITE: Final = PrivateParts(
    "aiosqlite",
    "0.22.1",
    "neither an AsyncSession of a handler nor using= can share a transaction on its connections",
    {"aiosqlite:Connection": "_conn _execute _running"},
)


def is_aiosqlite(driver: object) -> bool:
    """Return whether this is a connection of aiosqlite."""
    return "aiosqlite" in sys.modules and isinstance(driver, sys.modules["aiosqlite"].Connection)


class AiosqliteThread:
    """The thread of a connection of aiosqlite. `plain`: the connection of sqlite3 inside."""

    def __init__(self, driver: Any) -> None:
        AIOSQLITE.require()
        self._driver = driver
        self.plain: sqlite3.Connection = driver._conn

    @property
    def is_running(self) -> bool:
        """Whether its thread takes calls."""
        return bool(self._driver._running)

    def call(self, function: Callable[..., T], *args: object) -> Awaitable[T]:
        """Queue a call in its thread."""
        queued: Awaitable[T] = self._driver._execute(function, *args)
        return queued

    def call_directly(self, function: Callable[[], T]) -> Awaitable[T]:
        """Like `call`, but past the function of `intercept`."""
        queued: Awaitable[T] = type(self._driver)._execute(self._driver, function)
        return queued

    def intercept(self, replacement: Callable[..., Awaitable[object]]) -> None:
        """Pass all calls of the connection and its cursors to `replacement`, until `release`."""
        self._driver._execute = replacement

    def release(self) -> None:
        """End `intercept`."""
        del self._driver._execute
