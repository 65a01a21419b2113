"""Notices a session or connection of SQLAlchemy that publishes, and is closed without commit or rollback.

Both begin a transaction by themselves, even after ``commit()``. So ``session.commit()`` followed by
``publish(.., using=session)`` puts the message into a new transaction, and closing the session discards it.

Such a close raises if the transaction followed a commit and holds nothing but publishes. Any other transaction may be
abandoned on purpose, and gets a warning. The listeners of `orm.sqlalchemy_escapes` record the commits and the writes.

`close` is replaced on the instance, because no event distinguishes an explicit rollback from that of ``close()``, and
a new listener could break a commit that is just calling the others.
"""

from __future__ import annotations

import asyncio
import logging
import sys
import weakref
from collections.abc import Awaitable
from functools import cache, partial
from typing import TYPE_CHECKING, Final, cast

from sqlalchemy import Connection, RootTransaction, event
from sqlalchemy.orm import Session, SessionTransaction

from streamfw.errors import BrokerRefused
from streamfw.private.sqlalchemy_events import ESCAPES, connections_of, has_unflushed

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession

log = logging.getLogger("streamfw")
_DISCARDED: Final = (
    "using=: a {0} was closed without commit or rollback, so the messages that it published are discarded: publish "
    "before {0}.commit(), or commit again. To discard them on purpose, call {0}.rollback()"
)

# Attributes that are added to a session or a connection:
HAS_COMMITTED: Final = "_streamfw_has_committed"  # set from a session's commit until its next transaction begins
FOLLOWS_COMMIT: Final = "_streamfw_follows_commit"  # whether the session's previous transaction has ended by a commit
LAST_WRITTEN: Final = "_streamfw_written"  # a weak reference to the connection's last transaction that has written
IS_PUBLISHING: Final = "_streamfw_is_publishing"  # set while the connection's statements are those of a publish
_LAST_PUBLISHED: Final = "_streamfw_published"  # a weak reference to the connection's last transaction with a publish


def watch_connection_close(caller: Connection | AsyncConnection, has_begun: bool) -> None:
    """Watch the open transaction of a connection that publishes. `has_begun`: the publish has begun it.

    A connection has no trace of its commits. So an earlier transaction that has written or published stands for one.
    """
    connection = cast(Connection, getattr(caller, "sync_connection", caller))
    transaction = connection.get_transaction()
    state = vars(connection)
    if transaction is None or _refers_to(state.get(_LAST_PUBLISHED), transaction):
        return
    follows_commit = _LAST_PUBLISHED in state or LAST_WRITTEN in state
    state[_LAST_PUBLISHED] = weakref.ref(transaction)
    if not follows_commit and not has_begun:
        return

    close = _CheckedClose(connection, transaction, follows_commit, is_async=connection.dialect.is_async)
    if caller is not connection:
        async_class: type = type(caller)
        caller.__class__ = _with_noted_close(async_class)
    if has_begun:  # Nobody has a block for this transaction, so the connection may be freed without a close.
        warn_when_freed = weakref.finalize(connection, log.warning, _DISCARDED.format("connection"))
        close.warn_when_freed = warn_when_freed
        for name in ("commit", "rollback"):
            event.listen(connection, name, lambda _: warn_when_freed.detach(), once=True)
    close.install()


def watch_session_close(session: Session) -> None:
    """Watch the open transaction of a session that publishes."""
    transaction = session.get_transaction()
    # The owner of a session's connection, such as a handler, may commit later.
    if transaction is None or isinstance(session.bind, Connection):
        return
    asyncio_extension = sys.modules.get("sqlalchemy.ext.asyncio")
    async_session = None if asyncio_extension is None else asyncio_extension.async_session(session)
    follows_commit = vars(session).get(FOLLOWS_COMMIT, False)
    _CheckedClose(session, transaction, follows_commit, is_async=async_session is not None).install()
    if async_session is not None:
        vars(async_session).setdefault("close", partial(_close_async_session, weakref.ref(async_session)))


class _CheckedClose:
    """Stands in for the ``close`` of `owner` once, and checks whether that discards `transaction`.

    It never replaces an error that is leaving the block. If the owner `is_async`, it is closed in a greenlet or another
    task, which cannot see that error. So the ``close`` of the async object around it calls `_note_error` first.

    The references are weak, because the objects of a dropped session can join another only once it is freed.
    """

    warn_when_freed: weakref.finalize[..., Connection] | None = None

    def __init__(
        self,
        owner: Session | Connection,
        transaction: SessionTransaction | RootTransaction,
        follows_commit: bool,
        is_async: bool,
    ) -> None:
        self._owner = weakref.ref(owner)
        self._transaction = weakref.ref(transaction)
        self._follows_commit = follows_commit
        self.may_hide_error = is_async

    def install(self) -> None:
        """Replace the method, unless the program has done so."""
        attributes = vars(self._owner())
        if isinstance(attributes.get("close", self), _CheckedClose):
            attributes["close"] = self

    def __call__(self, *args: object, **kwargs: object) -> None:
        owner = self._owner()
        if owner is None:
            return
        if vars(owner).get("close") is self:
            del vars(owner)["close"]
        if self.warn_when_freed is not None:
            self.warn_when_freed.detach()

        text = _DISCARDED.format("session" if isinstance(owner, Session) else "connection")
        transaction = self._transaction()
        is_refused = False
        if transaction is not None and transaction.is_active:
            is_failing = self.may_hide_error or sys.exception() is not None
            is_refused = self._follows_commit and not is_failing and _has_only_published(transaction)
            if not is_refused:
                log.warning("%s", text)
        type(owner).close(owner, *args, **kwargs)  # type: ignore[arg-type]
        if is_refused:
            raise BrokerRefused(text)


def _note_error(owner: Session | Connection | None) -> None:
    """Tell the check of an async owner whether an error is leaving the caller's block."""
    if owner is not None and isinstance(close := vars(owner).get("close"), _CheckedClose):
        close.may_hide_error = sys.exception() is not None


def _close_async_session(reference: weakref.ref[AsyncSession]) -> Awaitable[None]:
    session = reference()
    if session is None:  # It was freed, which has returned its connections.
        return asyncio.sleep(0)
    _note_error(session.sync_session)
    return type(session).close(session)


@cache
def _with_noted_close(base: type[AsyncConnection]) -> type[AsyncConnection]:
    """Return a subclass whose ``close`` calls `_note_error`. An async connection takes no attribute of its own."""

    def close(connection: AsyncConnection) -> Awaitable[None]:
        _note_error(connection.sync_connection)
        return base.close(connection)

    if base.__module__ == __name__:  # It is such a subclass.
        return base
    return type(base.__name__, (base,), {"__slots__": (), "__module__": __name__, "close": close})


def _has_only_published(transaction: SessionTransaction | RootTransaction) -> bool:
    """Return whether a transaction has no write of the program, and no unflushed change."""
    if isinstance(transaction, RootTransaction):
        return not _has_written(transaction.connection)
    if ESCAPES.problem or has_unflushed(transaction.session):
        return False
    return not any(map(_has_written, connections_of(transaction)))


def _has_written(connection: Connection) -> bool:
    return _refers_to(vars(connection).get(LAST_WRITTEN), connection.get_transaction())


def _refers_to(reference: weakref.ref[object] | None, transaction: object) -> bool:
    return reference is not None and reference() is transaction
