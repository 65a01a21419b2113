"""Notices locks that belong to a connection, and so do not end with the message's transaction.

Examples are ``pg_advisory_lock()`` and MySQL's ``get_lock()``. With ``Sessions(join=True)``, a session's commit is
deferred until the message's commit. So code that locks, commits and unlocks now unlocks too early, and gets a warning.
The counts also show whether the connection must be discarded, because it may still hold a lock.
"""

from __future__ import annotations

from typing import Final

from streamfw.orm.escapes import warn_once
from streamfw.orm.statement_effects import ParsedStatement
from streamfw.util.user_code import user_code_location

# For each locking function, what to use instead.
_REMEDIES: Final = {
    "pg_advisory_lock": "pg_advisory_xact_lock()",
    "pg_advisory_lock_shared": "pg_advisory_xact_lock_shared()",
    "pg_try_advisory_lock": "pg_try_advisory_xact_lock()",
    "pg_try_advisory_lock_shared": "pg_try_advisory_xact_lock_shared()",
    "get_lock": "`select .. for update`",
}
_UNLOCK_FUNCTIONS: Final = frozenset({"pg_advisory_unlock", "pg_advisory_unlock_shared", "release_lock"})
_EARLY_UNLOCK_WARNING: Final = (
    "with Sessions(join=True), a session's writes commit only with the message. If the handler unlocks before that, "
    "the next holder reads the old rows, and an update can be lost. Use {}, which lasts until the message's commit"
)


class NamedLocks:
    """Counts the statements of one transaction that take and release such locks."""

    def __init__(self) -> None:
        self._taken = 0
        self._released = 0

    def before_statement(self, statement: ParsedStatement) -> None:
        """Warn of a lock. It counts at once, because a statement that fails may have got it."""
        for function in statement.calls & _REMEDIES.keys():
            self._taken += 1
            warn_once(
                f"{user_code_location() or 'a handler'}: {function}()",
                _EARLY_UNLOCK_WARNING.format(_REMEDIES[function]),
            )

    def after_statement(self, statement: ParsedStatement) -> None:
        """Count the unlocks of a statement that has succeeded."""
        self._released += len(statement.calls & _UNLOCK_FUNCTIONS)

    def may_be_locked(self, committed: bool) -> bool:
        """Return whether the connection may still hold a lock.

        After a failed attempt, any lock counts, because such an attempt refuses further statements, including those
        that unlock.
        """
        if committed:
            return self._taken > self._released
        return self._taken > 0
