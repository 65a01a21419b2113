"""The rule of the session or connection that a handler takes as a parameter: it cannot be partly undone.

Such a parameter works in the transaction of the message. Its ``commit()`` stores nothing, and nothing can take back its
work alone. A plain session or connection would discard its *uncommitted work* at a rollback or a close. If there is
some, the attempt fails instead. If there is none, both are harmless.

- A rollback fails the attempt after a write, a setting, a publish, a step or a failed statement. It also does while an
  exception is being handled.
- A close fails it after a write, or after a publish that has named the parameter in ``using=``.
"""

import sys
from typing import Final

from streamfw.contracts.store.watch import StatementWatch
from streamfw.outcome.reading import MAY_SUCCEED

from .statement_effects import Effect, ParsedStatement

# The weakest effects that a rollback and a close must not discard.
AT_ROLLBACK: Final = Effect.STATE
AT_CLOSE: Final = Effect.UNKNOWN
_SAVEPOINT_VERBS: Final = frozenset({"savepoint", "release", "rollback"})
_WRITE: Final = ParsedStatement("", Effect.UNKNOWN)
_OTHER_WORK: Final = ParsedStatement("", Effect.STATE)


class UncommittedWork:
    """What one call of a handler has done since the last ``commit()`` of its parameter."""

    def __init__(self, watch: StatementWatch) -> None:
        self._watch = watch
        # The statements that may do more than read, each with the number of a use of `watch`.
        self._first_uses: dict[ParsedStatement, int] = {}
        self._earlier_exception = sys.exception()  # as when middleware repeats a call in an `except` block

    def end(self) -> None:
        """Drop the reference to an exception, which would keep its frames alive."""
        self._earlier_exception = None

    def record_statement(self, statement: ParsedStatement, counts_settings: bool = True) -> None:
        """Record the statement that the watch has counted last."""
        if statement.verb in _SAVEPOINT_VERBS:
            return
        use = self._watch.uses - 1
        if statement.effect >= Effect.UNKNOWN:
            self._record(_WRITE, use)
            return
        if statement.effect is Effect.STATE and counts_settings:
            self._record(_OTHER_WORK, use)
        if statement.calls:
            self._record(ParsedStatement("", Effect.READ, statement.calls), use)

    def record_write(self) -> None:
        """Record a write whose text is unseen, or a publish that names the parameter."""
        self._record(_WRITE, self._watch.new_use())

    def record_other_work(self) -> None:
        """Record a publish, a step or a failed statement. Only a rollback would undo that."""
        self._record(_OTHER_WORK, self._watch.new_use())

    def _record(self, statement: ParsedStatement, use: int) -> None:
        """Keep the first use that stands. A rollback to a savepoint that undoes it also undoes all later ones."""
        first_use = self._first_uses.get(statement)
        if first_use is None or not self._watch.stands(first_use):
            self._first_uses[statement] = use

    def standing(self) -> list[ParsedStatement]:
        """Return the work that no rollback to a savepoint has undone. A read is there if it calls functions."""
        return [statement for statement, use in self._first_uses.items() if self._watch.stands(use)]

    def clear(self) -> None:
        """Forget the work so far."""
        self._first_uses.clear()

    def is_failure(self, handled: BaseException | None) -> bool:
        """Return whether the exception that is being handled makes a rollback fail the attempt."""
        return handled is not None and handled is not self._earlier_exception and not isinstance(handled, MAY_SUCCEED)
