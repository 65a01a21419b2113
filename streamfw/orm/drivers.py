"""Finds the driver's connection in what a caller passes as ``using=``.

Django and SQLAlchemy are recognised by their attributes, and imported only when an object of theirs was passed.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from inspect import isawaitable
from typing import Any, NamedTuple

from streamfw.errors import Unsupported

__all__ = ["Caller", "callers_of", "no_transaction", "value_of"]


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
    if hasattr(using, "in_atomic_block"):
        if not using.in_atomic_block:
            raise no_transaction("publish inside transaction.atomic()")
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

    binds = list((getattr(session, "binds", None) or getattr(session, "_Session__binds", {})).values())  # 2.1, or 2.0
    with suppress(UnboundExecutionError):
        binds.insert(0, session.get_bind())
    return list(dict.fromkeys(binds))


def no_transaction(advice: str = "begin one first") -> ValueError:
    """Return the error for a connection that commits each statement."""
    return ValueError(
        f"using=: no transaction is open on this connection, so the message could be published without it: {advice}"
    )


async def value_of(result: Any) -> Any:
    """Return a result, awaited if its library is async."""
    return await result if isawaitable(result) else result
