"""The undocumented parts of SQLAlchemy that tell what a handler's session does, and when its transaction ends.

SQLAlchemy's events come too late for the ends. By then, a rollback has reached the connection, and a close has dropped
the unflushed objects. `sqlalchemy.SESSIONS` checks that the names still exist.
"""

import sys
from collections.abc import Awaitable, Callable
from typing import Any, Final, Protocol

from sqlalchemy import Connection, CursorResult, Engine, PoolProxiedConnection, util
from sqlalchemy.orm import Session, SessionTransaction
from sqlalchemy.util.concurrency import in_greenlet

_REPLACED_METHODS: Final = ("_autobegin_t", "_close_impl")
_OWN_PACKAGES: Final = ("sqlalchemy", "streamfw")  # they report what they send


class WorkRecorder(Protocol):
    """Learns what is done on a `RecordedConnection`."""

    def record_statement(self, sql: str, result: CursorResult[Any]) -> None: ...

    def record_write(self) -> None: ...

    def record_raw_connection(self) -> None: ...

    def record_other_work(self) -> None: ...


class RecordedConnection(Connection):
    """A connection that reports its work while it has a `recorder`."""

    recorder: WorkRecorder | None = None
    _is_executing = False

    @property
    def connection(self) -> PoolProxiedConnection:
        """The pooled connection. If the program takes it, that is recorded, because its statements are unseen.

        A listener of a statement, such as a tracer, may look at it.
        """
        if self.recorder is not None and not self._is_executing:
            package = (sys._getframemodulename(1) or "").partition(".")[0]  # `get_raw_connection()` leaves no frame
            if package not in _OWN_PACKAGES:
                self.recorder.record_raw_connection()
        return super().connection

    async def for_store[T](self, work: Callable[[], Awaitable[T]], writes: bool) -> T:
        """Run statements of the store, such as a publish. `CallerConnection.run` finds this method by its name."""
        if writes and self.recorder is not None:
            self.recorder.record_write()
        was_executing, self._is_executing = self._is_executing, True
        try:
            return await work()
        finally:
            self._is_executing = was_executing

    def _execute_context(self, dialect: Any, constructor: Any, statement: Any, *args: Any, **kwargs: Any) -> Any:
        was_executing, self._is_executing = self._is_executing, True
        try:
            result = super()._execute_context(dialect, constructor, statement, *args, **kwargs)
        except BaseException:
            if self.recorder is not None:
                self.recorder.record_other_work()
            raise
        finally:
            self._is_executing = was_executing
        if self.recorder is not None:
            self.recorder.record_statement(str(statement), result)
        return result


class TransactionObserver(Protocol):
    """Is called before the outermost transaction of a session takes its connection, and before it ends."""

    def before_connect(self) -> None: ...

    def before_commit(self, is_savepoint: bool) -> None:
        """The session is flushed, and its ``after_commit`` listeners are about to run, also for a savepoint."""

    def before_rollback(self) -> None: ...

    def before_close(self) -> None: ...


class _ObservedSavepoint(SessionTransaction):
    observer: TransactionObserver

    def commit(self, _to_root: bool = False) -> None:
        if self._state.name != "PREPARED":
            self._prepare_impl()
        self.observer.before_commit(is_savepoint=self.nested)
        super().commit(_to_root)


class _ObservedTransaction(_ObservedSavepoint):
    """The outermost transaction of a session. Its rollback does not reach the connection."""

    def _connection_for_bind(self, bind: Engine | Connection, execution_options: Any) -> Connection:
        if not self._connections:
            self.observer.before_connect()
        return super()._connection_for_bind(bind, execution_options)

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
        is_new = not session.in_transaction()
        transaction = type(session)._autobegin_t(session, begin)
        if is_new:
            transaction.__class__ = _ObservedTransaction
            vars(transaction)["observer"] = observer
        return transaction

    def close(invalidate: bool, is_reset: bool = False) -> None:
        observer.before_close()
        type(session)._close_impl(session, invalidate, is_reset)

    vars(session).update(zip(_REPLACED_METHODS, (begin, close), strict=True))


def observe_savepoint(savepoint: SessionTransaction, observer: TransactionObserver) -> None:
    """Report the commit of a nested transaction."""
    savepoint.__class__ = _ObservedSavepoint
    vars(savepoint)["observer"] = observer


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
