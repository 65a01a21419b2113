"""Recognises the statements that change a connection beyond its transaction, such as ``set search_path`` or ``use``.

The next message on that connection must not inherit such a change. So a store resets the connections that it has opened
itself, after each transaction. Where another handler would come before the reset, the statement is refused.
"""

import re
from typing import Final

from streamfw.unit_of_work import refuse_effect

from .statement_code import MYSQL_DIALECTS, code_of

_POSTGRES_CHANGE: Final = re.compile(
    r"(?:^|;)\s*set\s+(?!(?:local|transaction|constraints)\b) | \bset_config\s*\([^;]*?,\s*false\s*\)", re.VERBOSE
)
# MariaDB's `set statement` holds for one statement. `:=` and `into` assign a user variable.
_MYSQL_CHANGE: Final = re.compile(r"(?:^|;)\s*(?:use\b|set\b(?!\s+statement\b)) | := | \binto\s+@", re.VERBOSE)
_POSSIBLE_CHANGE: Final = re.compile(r"set|use|@", re.IGNORECASE)


def changes_session(sql: str, dialect: str) -> bool:
    """Return whether the text of `sql` shows such a change. What a function or a procedure does is not seen."""
    if not _POSSIBLE_CHANGE.search(sql):
        return False
    pattern = _MYSQL_CHANGE if dialect in MYSQL_DIALECTS else _POSTGRES_CHANGE
    return pattern.search(code_of(sql, dialect)) is not None


def refuse_change_in_shared_commit(sql: str, dialect: str) -> None:
    """Fail a shared transaction in which `sql` changes the session. The message then runs in one of its own."""
    if changes_session(sql, dialect):
        refuse_effect("a handler changes a setting of its connection, so it cannot share its transaction")


def refuse_change_behind_pooler(sql: str) -> None:
    """Fail the handler's attempt if `sql` changes a session of Postgres that a pooler gives to other clients.

    A reset is no remedy there, because it would also remove the settings of the pooler.
    """
    if changes_session(sql, "postgresql"):
        refuse_effect(
            "a handler changes a setting of its connection, which the pooler would pass on to other clients: use "
            "`set local` or set_config(.., true), inside a transaction"
        )
