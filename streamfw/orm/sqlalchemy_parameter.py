"""The rule of the session that a handler takes as a parameter: it cannot be partly undone.

That session works in the transaction of the message. Its ``commit()`` only flushes, and nothing can take back its work
alone. A plain session would discard its *uncommitted work* at a rollback or a close. If there is some, the whole
transaction is rolled back instead, and the attempt fails. If there is none, both are harmless.

SQLAlchemy calls the ``after_commit`` listeners at the session's own commit, and at the end of ``begin_nested()``.
Neither stores anything, so those listeners follow ``delay_listeners`` of `Sessions`.
"""

import sys
from collections.abc import Callable
from typing import Final

from sqlalchemy import CursorResult, Transaction
from sqlalchemy.orm import Session, SessionTransaction

from streamfw.contracts.store.watch import StatementWatch
from streamfw.outcome.reading import MAY_SUCCEED
from streamfw.private.sqlalchemy import partly_undone_error
from streamfw.private.sqlalchemy_events import has_unflushed
from streamfw.private.sqlalchemy_sessions import (
    handled_exception,
    observe_savepoint,
    observe_transactions,
    stop_observing,
)
from streamfw.unit_of_work import refuse_effect

from .sqlalchemy_functions import effect_with_functions, has_changed_nothing
from .sqlalchemy_listeners import DelayedListeners
from .statement_effects import Effect, ParsedStatement, parse_statement

_SAVEPOINT_VERBS: Final = frozenset({"savepoint", "release", "rollback"})
_UNSEEN_WRITE: Final = ParsedStatement("", Effect.UNKNOWN)
_OTHER_WORK: Final = ParsedStatement("", Effect.STATE)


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
        # The uncommitted statements that may do more than read, each with the number of a use of `watch`.
        self._uncommitted: dict[ParsedStatement, int] = {}
        self._earlier_exception = sys.exception()  # as when middleware repeats a call in an `except` block
        observe_transactions(session, self)
        connection = transaction.connection
        vars(session)["get_bind"] = lambda *_, **__: connection  # a routing session must not leave the transaction
        vars(session).update(begin=self._begin, rollback=self._rollback)

    def end(self) -> None:
        """Give the session its own methods back."""
        stop_observing(self.session)
        del vars(self.session)["begin"], vars(self.session)["rollback"]
        self._earlier_exception = None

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
        if statement.verb in _SAVEPOINT_VERBS or has_changed_nothing(statement, sql, result):
            return
        # A listener of `after_begin`, during which the session is not active, repeats its settings after a rollback.
        is_setting = statement.effect is Effect.STATE and self.session.is_active
        if is_setting or statement.effect >= Effect.UNKNOWN:
            self._record(_OTHER_WORK if is_setting else _UNSEEN_WRITE, self._watch.uses - 1)
        if statement.calls and statement.effect < Effect.UNKNOWN:
            self._record(ParsedStatement("", Effect.READ, statement.calls), self._watch.uses - 1)

    def record_write(self) -> None:
        """Record a publish with ``using=session``."""
        self._record(_UNSEEN_WRITE, self._watch.new_use())

    def record_raw_connection(self) -> None:
        """Record that the handler takes the driver's connection. That counts as a write.

        It may write there after a commit too, so no later rollback is harmless. A close after a commit stays harmless,
        because it is the usual end of a unit of work.
        """
        self._has_raw_connection = True
        self.record_write()

    def record_other_work(self) -> None:
        """Record a publish, a step or a failed statement. Only a rollback of the session would undo that."""
        self._record(_OTHER_WORK, self._watch.new_use())

    def _record(self, statement: ParsedStatement, use: int) -> None:
        """Keep the first use that stands. A rollback to a savepoint that undoes it also undoes all later ones."""
        first_use = self._uncommitted.get(statement)
        if first_use is None or not self._watch.stands(first_use):
            self._uncommitted[statement] = use

    def _has_uncommitted(self, weakest: Effect) -> bool:
        """Return whether there are unflushed objects, or uncommitted work with at least this effect."""
        session = self.session
        if has_unflushed(session) and (session.new or session.deleted or any(map(session.is_modified, session.dirty))):
            return True
        standing = [statement for statement, use in self._uncommitted.items() if self._watch.stands(use)]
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
        error = handled_exception()
        follows_error = (
            error is not None and error is not self._earlier_exception and not isinstance(error, MAY_SUCCEED)
        )
        if follows_error or self._has_raw_connection or self._has_uncommitted(Effect.STATE):
            self._roll_back()
        self._uncommitted.clear()

    def before_close(self) -> None:
        """Fail the attempt if the session has uncommitted writes. It raises nothing, as an error may be on its way."""
        if self._has_uncommitted(Effect.UNKNOWN):
            self._roll_back()
        self._uncommitted.clear()

    def _roll_back(self) -> None:
        """End the whole transaction, so that further statements are refused, and the attempt fails."""
        if self._transaction.is_active:
            self._transaction.rollback()
