"""Finds the driver's connection in what a caller passes as ``using=``.

Django and SQLAlchemy are recognised by their attributes, and imported only when an object of theirs was passed.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Collection, Iterator
from contextlib import contextmanager, nullcontext, suppress
from contextvars import ContextVar
from inspect import isawaitable
from typing import Any, Final, NamedTuple

from streamfw.brokerkit.private.django import CALLERS
from streamfw.errors import BrokerRefused, Unsupported

__all__ = [
    "Caller",
    "callers_of",
    "needs_transaction",
    "no_transaction",
    "transaction_optional",
    "value_of",
    "warn_of_callers",
]

_OPTIONAL: Final = ContextVar("streamfw_transaction_optional", default=False)


@contextmanager
def transaction_optional(using: object) -> Iterator[None]:
    """Let ``using=`` take a connection that commits each statement. Only for reads, and for a write that is one
    statement. Django learns of the driver's errors, because it replaces a broken connection only then."""
    token = _OPTIONAL.set(True)
    try:
        with getattr(using, "wrap_database_errors", nullcontext()):
            yield
    finally:
        _OPTIONAL.reset(token)


def needs_transaction() -> bool:
    """Return whether the caller's connection must be in a transaction. See `transaction_optional`."""
    return not _OPTIONAL.get()


def _connect_django(connection: Any) -> None:
    """Connect as Django does before a query. It refuses that in an event loop, but its driver blocks ours anyway."""
    loop = asyncio._get_running_loop()
    asyncio._set_running_loop(None)
    try:
        connection.close_if_health_check_failed()
        connection.ensure_connection()
    finally:
        asyncio._set_running_loop(loop)


class Caller(NamedTuple):
    """One connection of a caller: `plain` is that of a driver, or `bind` is an engine or a connection of SQLAlchemy."""

    plain: Any = None
    bind: Any = None
    session: Any = None

    async def connection(self) -> Any:
        """Return SQLAlchemy's connection. It begins its transaction and savepoints only now, as at any first use."""
        from .uncommitted import warn_if_closed, warn_unless_ended

        if self.session is not None:
            connection = await value_of(self.session.connection(bind_arguments={"bind": self.bind}))
            warn_unless_ended(getattr(self.session, "sync_session", self.session))
            return connection
        if not self.bind.in_transaction():  # otherwise its commit would not reach the driver
            await value_of(self.bind.begin())
            warn_if_closed(getattr(self.bind, "sync_connection", self.bind))
        return self.bind

    async def driver(self) -> Any:
        """Return the driver's connection, inside the transaction of its ORM."""
        if self.bind is None:
            return self.plain
        connection = await self.connection()
        return getattr(connection, "sync_connection", connection).connection.driver_connection


def callers_of(using: Any, dialects: Collection[str]) -> list[Caller]:
    """Return the connection, or one for each engine of a session that has one of these `dialects`. Raises `ValueError`
    without an open transaction, and `Unsupported` without such an engine. A back end checks the kind of `plain`."""
    if hasattr(using, "vendor"):
        if CALLERS.problem:
            raise BrokerRefused(CALLERS.problem)
        if not using.in_atomic_block:
            if needs_transaction():
                raise no_transaction("publish inside transaction.atomic()")
            _connect_django(using)
        using.validate_no_broken_transaction()
        return [Caller(using.connection)]
    if hasattr(using, "get_bind"):
        session = using() if hasattr(using, "session_factory") else using  # a scoped one, in this task
        found = [Caller(None, bind, session) for bind in _binds_of(getattr(session, "sync_session", session))]
    elif hasattr(using, "exec_driver_sql"):
        found = [Caller(None, using)]
    elif hasattr(using, "raw_connection"):
        raise Unsupported(
            f"using={type(using).__name__}: an engine has no transaction: pass a session, or the connection of "
            "`with engine.begin() as connection`"
        )
    else:
        return [Caller(using)]
    if not found:
        raise Unsupported("using=: this session has no engine: give it bind= or binds=, or pass one of its connections")
    if not (usable := [one for one in found if {one.bind.dialect.name, one.bind.dialect.driver} & {*dialects}]):
        raise Unsupported(
            f"using=: SQLAlchemy's driver {found[0].bind.dialect.driver!r}: {' or '.join(dialects)} is needed"
        )
    return usable


def _binds_of(session: Any) -> list[Any]:
    from sqlalchemy.exc import UnboundExecutionError

    from streamfw.brokerkit.private.sqlalchemy import BINDS, binds_of

    binds = binds_of(session)
    with suppress(UnboundExecutionError):
        binds.insert(0, session.get_bind())
    if not binds:
        BINDS.require()
    return list(dict.fromkeys(binds))


def warn_of_callers() -> None:
    """Warn if an ORM that the program has imported lacks what ``using=`` needs."""
    CALLERS.warn_if_imported()
    if "sqlalchemy.orm" in sys.modules:
        from streamfw.brokerkit.private.sqlalchemy import BINDS

        BINDS.warn()


def no_transaction(advice: str = "begin one first") -> ValueError:
    """Return the error for a connection that commits each statement."""
    return ValueError(
        f"using=: no transaction is open on this connection, so the message could be published without it: {advice}"
    )


async def value_of(result: Any) -> Any:
    """Return a result, awaited if its library is async."""
    return await result if isawaitable(result) else result
