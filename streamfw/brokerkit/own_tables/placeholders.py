"""Named values such as ``:id`` in a service's own statements."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final

# Literals, quoted names, comments, casts and slices come first, so that a colon in them stays as it is.
_TOKEN: Final = re.compile(
    r"""\b[eE]'(?:[^'\\]|\\.|'')*' | '[^']*' | "[^"]*" | `[^`]*` | (?<!\w)(\$\w*\$).*?\1 | --[^\n]* | /\*.*?\*/ | ::+
    | (?<![\w\]]):(?:([^\W\d]\w*)|"((?:[^"]|"")+)")""",
    re.VERBOSE | re.DOTALL,
)


def _placeholder_name(match: re.Match[str]) -> str:
    """Return the name of the placeholder that `_TOKEN` has matched, or "" for any other token."""
    return match[2] or (match[3] or "").replace('""', '"')


def placeholder_names(sql: str) -> set[str]:
    """Return the names of the values in a statement."""
    return {name for match in _TOKEN.finditer(sql) if (name := _placeholder_name(match))}


def fill_placeholders(sql: str, sql_for: Callable[[str], str]) -> str:
    """Return a statement with the SQL that `sql_for` returns for each name, from left to right."""
    return _TOKEN.sub(lambda match: sql_for(name) if (name := _placeholder_name(match)) else match[0], sql)
