"""Recognises the statements that change a connection beyond its transaction, such as ``set search_path`` or ``use``.

The next message on that connection must not inherit such a change. So a store resets the connections that it has opened
itself, after each transaction. Where another handler would come before the reset, the statement is refused.
"""

import re
from collections.abc import Mapping, Sequence
from itertools import count
from typing import Final

from streamfw.contracts.store.watch import BoundValues
from streamfw.unit_of_work import refuse_effect

from .statement_code import MYSQL_DIALECTS, code_of

_POSTGRES_SET: Final = re.compile(r"(?:^|;)\s*set\s+(?!(?:local|transaction|constraints)\b)")
_SET_CONFIG: Final = re.compile(r'\bset_config"?\s*\(')
_PARENTHESIS: Final = re.compile(r"[()]")
# The end of a list of arguments whose last one is true.
_LAST_IS_TRUE: Final = re.compile(
    r"(?:,|\bis_local\s*(?:=>|:=))\s*(?:cast\s*\(\s*)?true(?:\s*(?:::|as)\s*\w+)?[\s)]*\Z"
)
_QUOTED_TRUE: Final = re.compile(r"(?<=,)\s*'(?:t|true|on|yes|1)'", re.IGNORECASE)
_PLACEHOLDER: Final = re.compile(r"%% | \$(?P<number>\d+) | %(?:\((?P<name>[^)]+)\))?[sbt]", re.VERBOSE)
# MariaDB's `set statement` holds for one statement. `:=` and `into` assign a user variable.
_MYSQL_CHANGE: Final = re.compile(r"(?:^|;)\s*(?:use\b|set\b(?!\s+statement\b)) | := | \binto\s+@", re.VERBOSE)
_POSSIBLE_CHANGE: Final = re.compile(r"set|use|@", re.IGNORECASE)


def changes_session(sql: str, values: BoundValues, dialect: str) -> bool:
    """Return whether `sql` shows such a change. What a function or a procedure does is not seen.

    ``set_config`` counts unless its third argument is known to be true.
    """
    if not _POSSIBLE_CHANGE.search(sql):
        return False
    code = code_of(sql, dialect)
    if dialect in MYSQL_DIALECTS:
        return _MYSQL_CHANGE.search(code) is not None
    if _POSTGRES_SET.search(code):
        return True
    if not _SET_CONFIG.search(code):
        return False
    sql = _QUOTED_TRUE.sub("true", sql)
    texts = {_PLACEHOLDER.sub("true", sql)} if values is None else {_with_true(sql, one) for one in values or [()]}
    return not all(_has_only_local_calls(code_of(text, dialect)) for text in texts)


def _with_true(sql: str, values: Sequence[object] | Mapping[str, object]) -> str:
    """Return `sql` with ``true`` in place of each placeholder of asyncpg or psycopg whose value is true."""
    by_key: Mapping[str, object] = (
        values if isinstance(values, Mapping) else {str(number): value for number, value in enumerate(values, 1)}
    )
    numbers = map(str, count(1))

    def replacement(match: re.Match[str]) -> str:
        if match[0] == "%%":
            return match[0]
        return "true" if by_key.get(match["number"] or match["name"] or next(numbers)) is True else match[0]

    return _PLACEHOLDER.sub(replacement, sql)


def _has_only_local_calls(code: str) -> bool:
    """Return whether the last argument of each ``set_config`` is ``true``."""
    for call in _SET_CONFIG.finditer(code):
        depth = 1
        for parenthesis in _PARENTHESIS.finditer(code, call.end()):
            depth += 1 if parenthesis[0] == "(" else -1
            if not depth:
                last = _LAST_IS_TRUE.search(code, call.end(), parenthesis.start())
                if last is None or last[0].count("(") != last[0].count(")"):  # as in `coalesce(is_local, true)`
                    return False
                break
    return True


def refuse_change_in_shared_commit(sql: str, values: BoundValues, dialect: str) -> None:
    """Fail a shared transaction in which `sql` changes the session. The message then runs in one of its own."""
    if changes_session(sql, values, dialect):
        refuse_effect("a handler changes a setting of its connection, so it cannot share its transaction")


def refuse_change_behind_pooler(sql: str, values: BoundValues, dialect: str) -> None:
    """Fail the handler's attempt if `sql` changes a session of Postgres that a pooler gives to other clients.

    A reset is no remedy there, because it would also remove the settings of the pooler.
    """
    if changes_session(sql, values, dialect):
        refuse_effect(
            "a handler changes a setting of its connection, which the pooler would pass on to other clients: use "
            "`set local` or set_config(.., true), inside a transaction"
        )
