"""The undocumented parts of SQLAlchemy that tell when a handler's session ends its transaction.

SQLAlchemy's events come too late for that. By then, a rollback has reached the connection, and a close has dropped the
unflushed objects. `private.sqlalchemy.SESSIONS` checks that the names still exist.
"""

import sys
from typing import Final, Protocol

from sqlalchemy import util
from sqlalchemy.orm import Session, SessionTransaction
from sqlalchemy.util.concurrency import in_greenlet

_REPLACED_METHODS: Final = ("_autobegin_t", "_close_impl")


class TransactionObserver(Protocol):
    """Is called before the outermost transaction of a session ends."""

    def before_commit(self) -> None:
        """The session is flushed, and its ``after_commit`` listeners are about to run."""

    def before_rollback(self) -> None: ...

    def before_close(self) -> None: ...


class _ObservedTransaction(SessionTransaction):
    """The outermost transaction of a session. Its rollback does not reach the connection."""

    observer: TransactionObserver

    def commit(self, _to_root: bool = False) -> None:
        if self._state.name != "PREPARED":
            self._prepare_impl()
        self.observer.before_commit()
        super().commit(_to_root)

    def rollback(self, _capture_exception: bool = False, _to_root: bool = False) -> None:
        self.observer.before_rollback()
        self._connections.clear()
        super().rollback(_capture_exception, _to_root)

    def close(self, invalidate: bool = False) -> None:
        if self.is_active:  # otherwise this is the last step of a commit or a rollback
            self.observer.before_close()
        super().close(invalidate)


def observe_transactions(session: Session, observer: TransactionObserver) -> None:
    """Report the ends of the session's transactions, until `stop_observing`. Only this one session is changed."""

    def begin(begin: bool = False) -> SessionTransaction:
        is_new = session._transaction is None
        transaction = type(session)._autobegin_t(session, begin)
        if is_new:
            transaction.__class__ = _ObservedTransaction
            vars(transaction)["observer"] = observer
        return transaction

    def close(invalidate: bool, is_reset: bool = False) -> None:
        observer.before_close()
        type(session)._close_impl(session, invalidate, is_reset)

    vars(session).update(zip(_REPLACED_METHODS, (begin, close), strict=True))


def stop_observing(session: Session) -> None:
    """Undo `observe_transactions`, also for a transaction that is open."""
    for name in _REPLACED_METHODS:
        del vars(session)[name]
    if isinstance(transaction := session.get_transaction(), _ObservedTransaction):
        del transaction.observer
        transaction.__class__ = SessionTransaction  # type: ignore[assignment]


def handled_exception() -> BaseException | None:
    """Like `sys.exception`. In the greenlet of an ``AsyncSession``, it also sees the code that awaits the session."""

    async def of_caller() -> BaseException | None:
        return sys.exception()

    error = sys.exception()
    if error is None and in_greenlet():
        return util.await_only(of_caller())
    return error
