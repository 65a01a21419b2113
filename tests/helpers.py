"""Helpers for many tests."""

import asyncio
import inspect
import math
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import overload

from streamfw import App
from streamfw.engine.publishing.replies import ReplyInbox
from streamfw.engine.runtime.pump import Pump

__all__ = ["BEFORE_TIMERS", "PATIENCE", "blocks_a_session", "eventually", "eventually_blocking", "worked_off"]


PATIENCE = 60.0
"""Seconds after which a wait counts as a hang. A passing test never waits this long."""

BEFORE_TIMERS = 20.0
"""Seconds for a wait that must not be ended by a lease, a poll or a timeout of 30 s. With `PATIENCE`, it would pass."""

_POLL = 0.005
_SLOW_POLL = 0.05


@overload
async def eventually[T](condition: Callable[[], Awaitable[T]], deadline: float = ..., message: str = ...) -> T: ...
@overload
async def eventually[T](condition: Callable[[], T], deadline: float = ..., message: str = ...) -> T: ...
async def eventually(condition: Callable[[], object], deadline: float = PATIENCE, message: str = "") -> object:
    """Wait until `condition` (a function or a coroutine function) is true, and return what it returned.

    Fails after `deadline` seconds, with `message` or the condition's source, and with what it returned last. What the
    condition raises is not caught.
    """
    began = time.monotonic()
    while True:
        waited = time.monotonic() - began
        value = condition()
        result = await value if inspect.isawaitable(value) else value
        if result:
            return result
        if waited >= deadline:
            raise AssertionError(_failure(condition, deadline, message, result))
        await asyncio.sleep(_pause_after(waited) if inspect.isawaitable(value) else _POLL)


async def worked_off(left: Callable[[], Awaitable[int] | int], message: str = "", patience: float = PATIENCE) -> None:
    """Wait until `left`, a count of remaining work, is 0 or less. Fails after `patience` seconds without a new low."""
    least, since = math.inf, time.monotonic()
    while True:
        asked, value = time.monotonic(), left()
        count = await value if inspect.isawaitable(value) else value
        if count <= 0:
            return
        if count < least:
            least, since = count, asked
        elif asked - since >= patience:
            raise AssertionError(f"no progress, {_failure(left, patience, message, count)}")
        await asyncio.sleep(_SLOW_POLL)


def eventually_blocking[T](condition: Callable[[], T], deadline: float = PATIENCE, message: str = "") -> T:
    """The same for a test without an event loop."""
    began = time.monotonic()
    while True:
        result = condition()
        if result:
            return result
        waited = time.monotonic() - began
        if waited > deadline:
            raise AssertionError(_failure(condition, deadline, message, result))
        time.sleep(_pause_after(waited))


def _pause_after(waited: float) -> float:
    """Asking another process takes CPU time from the work that we wait for, so a long wait asks less often."""
    return min(_POLL + waited / 20, _SLOW_POLL)


def _failure(condition: Callable[[], object], deadline: float, message: str, last: object) -> str:
    if not message:
        try:
            message = inspect.getsource(condition).strip()
        except OSError, TypeError:
            message = repr(condition)
    return f"not within {deadline:g} s: {message} (last: {last!r})"


async def blocks_a_session(sql) -> bool:
    """Say whether a session of the same Postgres database waits for `sql`. Other databases belong to other tests, where
    a new replication slot waits for every transaction of the server."""
    await sql.execute("select pg_stat_clear_snapshot()")  # a transaction keeps its first list of sessions
    return await sql.fetchval(
        """select exists (select from pg_stat_activity
        where datname = current_database() and pg_backend_pid() = any(pg_blocking_pids(pid)))"""
    )


def pumps_of(app: App) -> Sequence[Pump]:
    """The pumps of a running app. What users may see of them is in `App.snapshot`."""
    return [] if app._current_run is None else app._current_run.pumps.open


def reply_inboxes_of(app: App) -> Sequence[ReplyInbox]:
    """The open reply inboxes of a running app."""
    return [] if app._current_run is None else list(app._current_run.connections.inboxes.values())
