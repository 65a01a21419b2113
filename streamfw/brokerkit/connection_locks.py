"""Refuses the locks that belong to a connection, such as ``pg_advisory_lock``, in a handler's transaction.

A program takes such a lock, writes, commits and unlocks. In a handler, the real commit comes only after the unlock. So
the next holder of the lock would read the old rows, and an update would be lost.
"""

from __future__ import annotations

import re
from typing import Final

from streamfw.unit_of_work import refuse_effect

_COMMENT_OR_STRING: Final = re.compile(r"--[^\n]*|/\*.*?(?:\*/|\Z)|'[^']*'", re.DOTALL)
_DEFINITION: Final = re.compile(r"\s*(?:create|alter|drop|grant|revoke)\b")  # names a function without calling it
_POSTGRES_LOCK: Final = re.compile(r'\b(pg_(?:try_)?advisory_lock(?:_shared)?)"?\s*\(')
_MYSQL_LOCK: Final = re.compile(r"\b(get_lock)`?\s*\(")
_ENDS_TOO_EARLY: Final = (
    "{}() is refused in a handler's transaction, which commits only with the message. The lock would end before that "
    "commit, so an update could be lost. Use a lock of the transaction: {}"
)


def refuse_connection_lock(sql: str, dialect: str) -> None:
    """Fail the handler's attempt if `sql` takes such a lock. `dialect` is the name that SQLAlchemy and Django use."""
    sql = sql.lower()
    if "_lock" not in sql:
        return
    code = _COMMENT_OR_STRING.sub(" ", sql)
    if _DEFINITION.match(code):
        return
    if call := _POSTGRES_LOCK.search(code):
        replacement = call[1].replace("advisory_", "advisory_xact_")
        refuse_effect(_ENDS_TOO_EARLY.format(call[1], f"{replacement}(), or `select .. for update`"))
    if dialect in ("mysql", "mariadb") and (call := _MYSQL_LOCK.search(code)):
        refuse_effect(_ENDS_TOO_EARLY.format(call[1], "`select .. for update`"))
