"""The one thread that makes all blocking calls of an app, while a blocking test runs it."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from contextvars import ContextVar
from typing import Protocol, TypeVar

from streamfw.contracts.store.sql import in_thread

from .orm_waits import with_orm_watch

__all__ = ["HOST", "Host", "in_handler_thread"]

T = TypeVar("T")


class Host(Protocol):
    """The test's thread. Each call gets a copy of its caller's context."""

    async def run_handler(self, call: Callable[[], None]) -> None:
        """Make the call of a handler, as soon as the test lets handlers run."""

    def around_handler(self) -> AbstractContextManager[None]:
        """Like `around_call`, which must not close the test's connections. Called in the test's thread."""

    async def run(self, function: Callable[[], T]) -> T:
        """Like `in_thread`, as soon as the test waits for the app."""

    def report(self, error: BaseException, note: str) -> None:
        """Let the test raise an error that must not change the outcome of a message."""


HOST: ContextVar[Host | None] = ContextVar("streamfw_host", default=None)
"""Set while a `SyncTestApp` builds and runs its app."""


async def in_handler_thread(function: Callable[[], T]) -> T:
    """Like `in_thread`, for a function that must use the same database connections as `def` handlers."""
    host = HOST.get()
    if host is None:
        return await in_thread(with_orm_watch(function))
    return await host.run(function)
