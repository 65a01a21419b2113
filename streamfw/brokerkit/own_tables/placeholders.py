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


def _name(found: re.Match[str]) -> str:
    return found[2] or (found[3] or "").replace('""', '"')


def placeholders(sql: str) -> set[str]:
    """Return the names of the values in a statement."""
    return {name for found in _TOKEN.finditer(sql) if (name := _name(found))}


def filled(sql: str, value: Callable[[str], str]) -> str:
    """Return a statement with the SQL that `value` returns for each name, from left to right."""
    return _TOKEN.sub(lambda found: value(name) if (name := _name(found)) else found[0], sql)
