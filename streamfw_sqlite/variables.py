"""Keeps statements within a library's limit on variables, which is 999 before SQLite 3.32."""

from __future__ import annotations

import math
import re
import sqlite3
from collections.abc import Sequence
from typing import Final

LOWEST_VARIABLE_LIMIT: Final = 999
# A variable, or a part of a statement in which a question mark is none.
_TOKEN: Final = re.compile(r"""\?\d*|'[^']*'|"[^"]*"|`[^`]*`|\[[^\]]*\]|--[^\n]*|/\*.*?\*/""", re.DOTALL)


def fit_variable_limit(
    connection: sqlite3.Connection, sql: str, values: Sequence[object]
) -> tuple[str, Sequence[object]]:
    """Return a statement that means the same. The values that the connection cannot bind become literals."""
    if (excess := len(values) - connection.getlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER)) <= 0:
        return sql, values
    variables = [token for token in _TOKEN.finditer(sql) if token[0] == "?"]
    if len(variables) != len(values):  # the service's SQL numbers them
        return sql, values
    literals = {index: text for index, value in enumerate(values) if (text := _literal(value)) is not None}
    # Short ones first, because statements have a limit on their length too. Floats last: SQLite may round their text.
    chosen = set(sorted(literals, key=lambda index: (type(values[index]) is float, len(literals[index])))[:excess])
    parts = []
    end = 0
    for index in sorted(chosen):
        parts += [sql[end : variables[index].start()], f"({literals[index]})"]
        end = variables[index].end()
    return "".join(parts) + sql[end:], [value for index, value in enumerate(values) if index not in chosen]


def _literal(value: object) -> str | None:
    """Return a value as an SQL literal, or None if it has none."""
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
