"""Keeps statements within a library's limit on variables, which is 999 before SQLite 3.32."""

from __future__ import annotations

import math
import re
import sqlite3
from collections.abc import Sequence
from typing import Final

FEWEST: Final = 999
# A variable, or a part of a statement in which a question mark is none.
_TOKEN: Final = re.compile(r"""\?\d*|'[^']*'|"[^"]*"|`[^`]*`|\[[^\]]*\]|--[^\n]*|/\*.*?\*/""", re.DOTALL)


def within_limit(connection: sqlite3.Connection, sql: str, values: Sequence[object]) -> tuple[str, Sequence[object]]:
    """Return a statement that means the same. The values that the connection cannot bind become literals."""
    if (excess := len(values) - connection.getlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER)) <= 0:
        return sql, values
    variables = [token for token in _TOKEN.finditer(sql) if token[0] == "?"]
    if len(variables) != len(values):  # the service's SQL numbers them
        return sql, values
    literals = {place: text for place, value in enumerate(values) if (text := _literal(value)) is not None}
    # Short ones first, because statements have a limit on their length too. Floats last: SQLite may round their text.
    chosen = set(sorted(literals, key=lambda place: (type(values[place]) is float, len(literals[place])))[:excess])
    parts = []
    end = 0
    for place in sorted(chosen):
        parts += [sql[end : variables[place].start()], f"({literals[place]})"]
        end = variables[place].end()
    return "".join(parts) + sql[end:], [value for place, value in enumerate(values) if place not in chosen]


def _literal(value: object) -> str | None:
    if value is None:
        return "null"
    if type(value) is int and abs(value) < 2**63:
        return str(value)
    if type(value) is float and math.isfinite(value):
        return f"{value:.17e}"
    if type(value) is bytes:
        return f"x'{value.hex()}'"
    if type(value) is str:
        quoted = "'" + value.replace("'", "''") + "'"
        if "\0" not in value:
            return quoted
        escaped = quoted.replace("~", "~1").replace("\0", "~0")  # a cast of bytes would depend on the file's encoding
        return f"replace(replace({escaped}, '~0', char(0)), '~1', '~')"
    return None
