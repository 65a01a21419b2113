"""Follows and takes savepoints on the session or connection that a test gives to a transactional handler."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, ExitStack
from functools import partial
from inspect import isawaitable
from typing import Any

from streamfw.brokerkit.private.others import without_proxy
from streamfw.contracts.store.sql import Undo
from streamfw.contracts.store.watch import StatementWatch


async def follow_savepoints(
    connection: Any, watch: StatementWatch, stack: AsyncExitStack
) -> Callable[[str], Awaitable[Undo]] | None:
    """Report savepoints to `watch` until `stack` is closed. Return the function that takes one, or None for a fake."""
    libraries = {base.__module__.partition(".")[0] for base in type(connection).__mro__}  # a mock may pass `isinstance`
    if "sqlalchemy" in libraries:
        from streamfw.orm.sqlalchemy_savepoints import follow

        return follow(connection, watch, stack.enter_context(ExitStack()))
    if libraries & {"sqlite3", "aiosqlite"} and hasattr(connection, "set_trace_callback"):
        await _call(connection.set_trace_callback, watch.note)
        stack.push_async_callback(_call, connection.set_trace_callback, None)
        return partial(_savepoint_in_sqlite, connection)
    if "asyncpg" in libraries and getattr(connection, "is_in_transaction", bool)():
        _follow_asyncpg(without_proxy(connection), watch, stack)
        return partial(_savepoint, connection)
    return None


def _follow_asyncpg(connection: Any, watch: StatementWatch, stack: AsyncExitStack) -> None:
    """Its query loggers are called too late, and it has slots. So it gets a subclass for a while."""
    plain = type(connection)

    async def execute(self: object, query: str, *values: object, **options: object) -> object:
        status = await plain.execute(self, query, *values, **options)
        watch.note(query)
        return status

    connection.__class__ = type(plain.__name__, (plain,), {"__slots__": (), "execute": execute})
    stack.callback(setattr, connection, "__class__", plain)


async def _savepoint_in_sqlite(connection: Any, name: str) -> Undo:
    if not connection.in_transaction:
        return partial(_call, connection.rollback)
    return await _savepoint(connection, name)


async def _savepoint(connection: Any, name: str) -> Undo:
    await _call(connection.execute, f"savepoint {name}")
    return partial(_call, connection.execute, f"rollback to savepoint {name}")


async def _call(method: Callable[..., object], *arguments: object) -> None:
    if isawaitable(result := method(*arguments)):
        await result
