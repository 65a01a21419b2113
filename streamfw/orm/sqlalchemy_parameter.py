"""Applies the rule of `uncommitted_work` to the session that a handler takes as a parameter.

The session's ``commit()`` only flushes, and unflushed objects count as writes.

SQLAlchemy calls the ``after_commit`` listeners at the session's own commit, and at the end of ``begin_nested()``.
Neither stores anything, so those listeners follow ``delay_listeners`` of `Sessions`.
"""

from collections.abc import Callable

from sqlalchemy import CursorResult, Transaction
from sqlalchemy.orm import Session, SessionTransaction

from streamfw.contracts.store.watch import StatementWatch
from streamfw.private.sqlalchemy import partly_undone_error
from streamfw.private.sqlalchemy_events import has_changes
from streamfw.private.sqlalchemy_sessions import (
    handled_exception,
    observe_savepoint,
    observe_transactions,
    stop_observing,
)
from streamfw.unit_of_work import refuse_effect

from .sqlalchemy_functions import effect_with_functions, has_changed_nothing
from .sqlalchemy_listeners import DelayedListeners
from .statement_effects import Effect, parse_statement
from .uncommitted_work import AT_CLOSE, AT_ROLLBACK, UncommittedWork


class SessionParameter:
    """Follows the session of one call of a handler, from its creation until `end`.

    - `transaction`: the whole transaction, on the session's connection. That reports its statements to
      `record_statement`.
    - `delay_listeners`: see `Sessions`.
    - `delayed_commits`: for each commit whose listeners wait, a function that calls them, and a function that tells
      whether that commit still stands.
    """

    def __init__(
        self, session: Session, transaction: Transaction, watch: StatementWatch, delay_listeners: bool | None
    ) -> None:
        self.session = session
        self._transaction = transaction
        self._connection = transaction.connection
        self._watch = watch
        self._delay_listeners = delay_listeners
        self._listeners: DelayedListeners | None = None
        self.delayed_commits: list[tuple[Callable[[bool], None], Callable[[], bool]]] = []
        self._has_raw_connection = False
        self._uncommitted = UncommittedWork(watch)
        observe_transactions(session, self)
        connection = transaction.connection
        vars(session)["get_bind"] = lambda *_, **__: connection  # a routing session must not leave the transaction
        vars(session).update(begin=self._begin, rollback=self._rollback)

    def end(self) -> None:
        """Give the session its own methods back."""
        stop_observing(self.session)
        del vars(self.session)["begin"], vars(self.session)["rollback"]
        self._uncommitted.end()

    def _begin(self, nested: bool = False) -> SessionTransaction:
        """Replace ``begin()``, to send a savepoint at once. SQLAlchemy would send it with its own next statement."""
        transaction = type(self.session).begin(self.session, nested=nested)
        if nested:
            observe_savepoint(transaction, self)
            self.session.connection()
        return transaction

    def _rollback(self) -> None:
        """Replace ``rollback()``, which SQLAlchemy ignores outside of a transaction."""
        if not self.session.in_transaction():
            self.before_rollback()
        type(self.session).rollback(self.session)

    # -- uncommitted work

    def record_statement(self, sql: str, result: CursorResult[object]) -> None:
        """Record the statement that `watch` has counted last."""
        statement = parse_statement(sql, self._connection.dialect.name)
        if not has_changed_nothing(statement, sql, result):
            # A listener of `after_begin`, during which the session is not active, repeats settings after a rollback.
            self._uncommitted.record_statement(statement, counts_settings=self.session.is_active)

    def record_write(self) -> None:
        """Record a publish with ``using=session``."""
        self._uncommitted.record_write()

    def record_raw_connection(self) -> None:
        """Record that the handler takes the driver's connection. That counts as a write.

        It may write there after a commit too, so no later rollback is harmless. A close after a commit stays harmless,
        because it is the usual end of a unit of work.
        """
        self._has_raw_connection = self._watch.misses_statements = True
        self.record_write()

    def record_other_work(self) -> None:
        """Record a publish, a step or a failed statement. Only a rollback of the session would undo that."""
        self._uncommitted.record_other_work()

    def _has_uncommitted(self, weakest: Effect) -> bool:
        """Return whether there are unflushed objects, or uncommitted work with at least this effect."""
        if has_changes(self.session):
            return True
        standing = self._uncommitted.standing()
        if any(statement.effect >= weakest for statement in standing):
            return True
        try:
            return any(effect_with_functions(self._connection, statement) is Effect.WRITE for statement in standing)
        except Exception:  # The transaction has failed. This error must not replace the one that tells why.
            return True

    # -- the session's transactions; see `TransactionObserver`

    def before_connect(self) -> None:
        """Refuse to go on after the transaction. On a test's connection, the session would join that of the test."""
        if not self._transaction.is_active:
            raise partly_undone_error()

    def before_commit(self, is_savepoint: bool) -> None:
        """Keep the work so far, and delay the listeners or refuse them."""
        if self._delay_listeners is not False and self.session.dispatch.after_commit:
            self._listeners = self._listeners or DelayedListeners(self._delay_listeners)
            if (call_listeners := self._listeners.withhold(self.session, 0, refuse_effect)) is not None:
                self.delayed_commits.append((call_listeners, self._watch.point()))
        if not is_savepoint:
            self._uncommitted.clear()

    def before_rollback(self) -> None:
        """Fail the attempt if the rollback has something to undo, or if it answers an exception."""
        follows_error = self._uncommitted.is_failure(handled_exception())
        if follows_error or self._has_raw_connection or self._has_uncommitted(AT_ROLLBACK):
            self._roll_back()
        self._uncommitted.clear()

    def before_close(self) -> None:
        """Fail the attempt if the session has uncommitted writes. It raises nothing, as an error may be on its way."""
        if self._has_uncommitted(AT_CLOSE):
            self._roll_back()
        self._uncommitted.clear()

    def _roll_back(self) -> None:
        """End the whole transaction, so that further statements are refused, and the attempt fails."""
        if self._transaction.is_active:
            self._transaction.rollback()
