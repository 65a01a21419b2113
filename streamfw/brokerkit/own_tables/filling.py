"""The values of role columns in a new row, and in one that is put back. A back end turns them into its own."""

from __future__ import annotations

from enum import Enum
from typing import Final, TypeAlias

from streamfw.message import EXPIRES

from .facts import ColumnFacts, TableFacts
from .options import QueueTable

_RESET: Final = ("leased_until", "token", "attempts", "due", "done", "dead", "error", "status")


class Time(Enum):
    """`PAST` stands for null in a column that allows none. It is at most a second after the beginning of 1970."""

    NOW = "now"
    PAST = "past"


CLEARED: Final = (f'"{EXPIRES}"', '"streamfw-had-expiry"')
"""A requeue replaces the first text in the column for headers with the second. That works for every type of column."""

Value: TypeAlias = Time | int | str | None
"""0 also stands for false, and for no token."""


def blank(table: QueueTable, role: str, column: ColumnFacts) -> Value:
    """Return the value of a role in a row that was never claimed."""
    if role in ("due", "created"):
        return Time.NOW
    if role == "status":
        return table.status_pending
    if role in ("attempts", "priority") or (role in ("done", "dead") and column.is_flag):
        return 0
    if column.nullable:
        return None
    return Time.PAST if role == "leased_until" else "" if role == "error" else 0


def fresh_values(table: QueueTable, facts: TableFacts) -> dict[str, Value]:
    """Return the values by role that make an ended row new again."""
    return {role: blank(table, role, facts.columns[name]) for role, name in table.roles.items() if role in _RESET}


def new_values(table: QueueTable, facts: TableFacts) -> dict[str, Value]:
    """Return the values by role for a published row that has none of its own.

    An ORM such as Django keeps its defaults out of the database. A default of the status might hide the row.
    """
    values = {}
    for role, name in table.roles.items():
        column = facts.columns[name]
        replaces_default = role == "status" or (role == "created" and column.kind != "timestamp")
        if role in (*_RESET, "priority", "created") and (replaces_default or not column.has_default):
            values[role] = None if column.generated else blank(table, role, column)
    return {role: value for role, value in values.items() if value is not None}
