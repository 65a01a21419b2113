"""Tells from the text of a statement what a rollback would take away."""

from __future__ import annotations

import re
from enum import IntEnum
from functools import lru_cache
from typing import Final, NamedTuple


class Effect(IntEnum):
    """What a statement leaves in its transaction. `STATE` is a setting or a cursor. An `UNKNOWN` one may write."""

    READ = 0
    STATE = 1
    LOCK = 2
    UNKNOWN = 3
    WRITE = 4


class Statement(NamedTuple):
    """The first word and the effect of a statement. `calls`: the words that may name functions, which could write.

    `tables`: those whose existing rows it may read or change. A plain insert has none.
    """

    verb: str
    effect: Effect
    calls: frozenset[str] = frozenset()
    tables: frozenset[str] = frozenset()


NAMED_LOCKS: Final = "named locks"
"""Stands among the tables for advisory locks."""
_FROM_LIST: Final = re.compile(r"\bfrom\b.*?(?=\b(?:where|order|group|select|returning)\b|\Z)", re.DOTALL)
_COMMENT_OR_TEXT: Final = re.compile(r"--[^\n]*|/\*.*?(?:\*/|\Z)|'[^']*'", re.DOTALL)
_WORD: Final = re.compile(r"\w+|\Z")
_CALL: Final = re.compile(r"""\b(\w++)["`]?\s*\(""")
_LOCKS: Final = re.compile(r"\bfor\s+(?:no\s+)?(?:key\s+)?(?:update|share)\b|\bin\s+share\s+mode\b")
_NAMED_LOCK: Final = re.compile(r"advisory_(?:xact_)?lock|\bget_lock\b")
_TABLE: Final = re.compile(r"""\b(?:from|join|update|into|table)\s+(?:only\s+)?(?:["`]?\w+["`]?\.)?["`]?(\w+)""")
_INNER_WRITE: Final = re.compile(r"\b(?:into\s+[^@\s]|delete\s+from\b|update\s)")
_WRITES: Final = frozenset({"insert", "update", "delete", "merge", "replace", "call", "truncate"})
_QUERIES: Final = frozenset({"select", "with", "values", "table", "show", "explain", "describe", "pragma"})
_OTHERS: Final = {"set": Effect.STATE, "reset": Effect.STATE, "lock": Effect.LOCK, "": Effect.READ}
_LONGEST_CACHED: Final = 10_000  # characters


def parsed(sql: str) -> Statement:
    """Examine a statement. For a script, the strongest effect counts."""
    return _parse(sql) if len(sql) > _LONGEST_CACHED else _parse_cached(sql)


def _parse(sql: str) -> Statement:
    sql = sql.lower()
    if sql.startswith("insert") and "update" not in sql:
        return Statement("insert", Effect.WRITE)  # it may be huge
    code = _COMMENT_OR_TEXT.sub(" ", sql)
    verb = _first_word(code)
    with_joins = _FROM_LIST.sub(lambda found: found[0].replace(",", " join "), _LOCKS.sub(" ", code))
    tables = set(_TABLE.findall(with_joins)) - {"set"}
    if verb == "insert" and not re.search(r"\bupdate\b", code):
        tables.clear()
    if _NAMED_LOCK.search(code):
        tables.add(NAMED_LOCKS)
    return Statement(verb, max(map(_effect_of, code.split(";"))), frozenset(_CALL.findall(code)), frozenset(tables))


_parse_cached: Final = lru_cache(1000)(_parse)


def _first_word(code: str) -> str:
    return next(_WORD.finditer(code))[0]


def _effect_of(code: str) -> Effect:
    verb = _first_word(code)
    if verb in _WRITES:
        return Effect.WRITE
    if verb not in _QUERIES:
        return _OTHERS.get(verb, Effect.UNKNOWN)
    rest, locks = _LOCKS.subn(" ", code)
    if _INNER_WRITE.search(rest):
        return Effect.WRITE
    if locks or _NAMED_LOCK.search(rest):
        return Effect.LOCK
    return Effect.STATE if "set_config" in rest else Effect.READ
