"""Notices locks that belong to a connection, and so do not end with the message's transaction."""

from __future__ import annotations

from typing import Final

from streamfw.orm.effects import Statement
from streamfw.orm.escapes import warn_once
from streamfw.util.user_code import user_place

_REMEDIES: Final = {
    "pg_advisory_lock": "pg_advisory_xact_lock()",
    "pg_advisory_lock_shared": "pg_advisory_xact_lock_shared()",
    "pg_try_advisory_lock": "pg_try_advisory_xact_lock()",
    "pg_try_advisory_lock_shared": "pg_try_advisory_xact_lock_shared()",
    "get_lock": "`select .. for update`",
}
_UNLOCKS: Final = frozenset({"pg_advisory_unlock", "pg_advisory_unlock_shared", "release_lock"})
_ENDS_EARLY: Final = (
    "with Sessions(join=True), a session's writes commit only with the message. If the handler unlocks before that, "
    "the next holder reads the old rows, and an update can be lost. Use {}, which lasts until the message's commit"
)


class NamedLocks:
    """Counts the statements of one transaction that take and release such locks."""

    def __init__(self) -> None:
        self._taken = 0
        self._released = 0

    def before(self, statement: Statement) -> None:
        """Warn of a lock. It counts at once, because a statement that fails may have got it."""
        for function in statement.calls & _REMEDIES.keys():
            self._taken += 1
            warn_once(f"{user_place() or 'a handler'}: {function}()", _ENDS_EARLY.format(_REMEDIES[function]))

    def after(self, statement: Statement) -> None:
        """Note a statement that has succeeded."""
        self._released += len(statement.calls & _UNLOCKS)

    def may_remain(self, committed: bool) -> bool:
        """Return whether the connection may still hold a lock. A failed attempt refuses the statements that unlock."""
        if committed:
            return self._taken > self._released
        return self._taken > 0
