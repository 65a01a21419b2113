"""The proxy for an asyncmy connection that a transactional handler gets. It stops working when the transaction ends."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

import asyncmy
from asyncmy.cursors import Cursor

if TYPE_CHECKING:
    _Connection = object
else:
    _Connection = asyncmy.Connection  # the compiled code of ``DictCursor(db)`` accepts nothing else


_PROXY_ATTRIBUTES: Final = frozenset(
    ["_check", "_cursors", "_driver", "_execute_text_cursor", "close_cursors", "cursor"]
)


class ConnectionProxy(_Connection):
    """Forwards to `driver` during one transaction. A task may keep the proxy after that, and must not reach the driver,
    which then serves the next message.

    `check` raises once the transaction is over.
    """

    def __init__(self, driver: asyncmy.Connection, check: Callable[[], None]) -> None:
        self._driver = driver
        self._check = check
        self._cursors: list[Cursor] = []

    def __getattribute__(self, name: str) -> object:
        if name in _PROXY_ATTRIBUTES or name.startswith("__"):
            return object.__getattribute__(self, name)
        self._check()
        return getattr(self._driver, name)

    async def _execute_text_cursor(self, *arguments: object) -> object:
        """Run a statement for a compiled cursor such as ``DictCursor(db)``, which then reads `_result` without a call
        of `__getattribute__`.
        """
        self._check()
        driver: Any = self._driver
        is_ready = await driver._execute_text_cursor(*arguments)
        self._result = driver._result
        return is_ready

    def cursor(self, cursor: type[Cursor] | None = None) -> Cursor:
        """See ``asyncmy.Connection.cursor``."""
        self._check()
        while self._cursors and self._cursors[-1].connection is None:  # a closed cursor still has its rows
            self._cursors.pop()
        self._cursors.append(self._driver.cursor(cursor))
        return self._cursors[-1]

    def close_cursors(self) -> None:
        """Detach the cursors of `cursor`, which refer to the driver itself."""
        while self._cursors:
            self._cursors.pop().connection = None
