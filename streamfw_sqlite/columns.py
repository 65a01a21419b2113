"""A column of a service's table. Its declared type says how it stores values.

SQLite rewrites a whole row when its size changes, as in a retry. So large values are cheaper in a second table.
"""

from __future__ import annotations

import re
import sqlite3
from contextlib import suppress
from datetime import datetime, time
from typing import Final

from streamfw.brokerkit.own_tables.facts import ColumnFacts, Kind
from streamfw.brokerkit.own_tables.options import TIMES, QueueTable
from streamfw.brokerkit.sql.database import SECOND, Record
from streamfw.brokerkit.sql.own_columns import OwnColumn

_NULLS_LAST: Final = " nulls last" if sqlite3.sqlite_version_info >= (3, 30) else ""
_KINDS: Final[dict[str, Kind]] = {  # the first one that the type has
    "BOOL": "boolean",
    "INT": "integer",
    "REAL|FLOA|DOUB": "number",
    "^DATETIME|^TIMESTAMP": "timestamp",
    "^DATE$": "date",
    "BLOB": "bytes",
    "JSON": "json",
    r"^CHAR\(32\)": "uuid",
    "CHAR|TEXT|CLOB": "text",
}


def _mentioned(name: str, before: str, sql: str, after: str = "") -> bool:
    return re.search(rf"""{before}["`\[]?\b{re.escape(name)}\b["`\]]?{after}""", sql, re.IGNORECASE) is not None


def column_facts(table: QueueTable, declared: Record, created: str, is_rowid: bool) -> ColumnFacts:
    """Return the facts for a row of ``table_xinfo``. `created`: the statement that has created the table."""
    name, type, required, default, _, generated = declared
    kind: Kind = next((kind for pattern, kind in _KINDS.items() if re.search(pattern, type.upper())), "other")
    if kind == "text" and _mentioned(name, r"check\s*\(+\s*json_valid\(\s*", created):  # as Django declares JSON
        kind = "json"
    marks = name in (table.done, table.dead)
    if marks and default in ("0", "'0'") and kind not in ("boolean", "integer"):  # zero marks nothing; see `unset`
        kind = "number" if kind == "number" else "other"
    elif kind in ("text", "date", "other") and name in [getattr(table, role) for role in TIMES]:
        kind = "timestamp"
    elif type.upper().startswith(("DECIMAL", "NUMERIC")):
        kind = "number"
    has_default = is_rowid or (default is not None and (marks or default.lower() != "null"))
    return ColumnFacts(
        name=name, type=type, kind=kind, nullable=not (required or is_rowid), has_default=has_default,
        generated=bool(generated), untyped=True,
    )  # fmt: skip


class DeclaredColumn(OwnColumn):
    """See `OwnColumn`. `created`, `indexed`: the statements for its table and for the indexes.

    A time is a number of seconds, or else ISO 8601, in UTC unless it has an offset. Its spellings do not sort alike,
    so SQLite compares them as days.
    """

    def __init__(self, sql: str, facts: ColumnFacts, created: str, indexed: str) -> None:
        super().__init__(sql, facts)
        self._is_text = facts.kind not in ("boolean", "integer", "number")
        self.step = 1000 if self._is_text else self.step
        self._of_django = f'"{facts.name}" {facts.type.lower()} ' in created
        self._indexed = _mentioned(facts.name, r"[(,]\s*", indexed, r"\s*(?:asc\s*)?[,)]")
        self._indexed_as_null = _mentioned(facts.name, "", indexed, r"\s+is\s+null")

    def literal(self, value: str | int) -> str:
        """See `OwnColumn.literal`."""
        return str(value) if isinstance(value, int) else "'" + value.replace("'", "''") + "'"

    def _timestamp(self, time: datetime) -> object:
        """An ORM finds a time only in its own spelling. Django's has no fraction of zero."""
        return time.isoformat(" ", "auto" if self._of_django else "microseconds")

    def stored(self, time: int) -> object:
        """See `Column.stored`."""
        return time / SECOND if self.facts.kind == "number" else super().stored(time)

    def taken(self, value: object) -> object:
        """See `OwnColumn.taken`. A date or a text that only its role makes a time keeps its spelling, unless an index
        sorts by it."""
        by_role = self.facts.kind == "timestamp" and not self.facts.type.upper().startswith(("DATETIME", "TIMESTAMP"))
        if by_role and isinstance(value, str) and not (self._indexed and len(value) > len("2000-01-01")):
            return value
        if self.facts.type.upper() == "TIME" and isinstance(value, str):
            with suppress(ValueError):
                return time.fromisoformat(value).isoformat("auto" if self._of_django else "microseconds")
        return super().taken(value)

    @property
    def ordered(self) -> str:
        """See `Column.ordered`."""
        days = (
            f"case typeof({self.sql}) when 'text' then julianday({self.sql}) else {self.sql} / 86400.0 + 2440587.5 end"
        )
        return days if self._is_text else self.sql

    @property
    def sorting(self) -> str:
        """See `Column.sorting`. An index has the texts, which are in order if they are spelled alike."""
        return (self.sql if self._indexed else self.ordered) + (_NULLS_LAST if self.nullable else "")

    def compared(self, operator: str) -> str:
        """See `Column.compared`."""
        return f"coalesce({self.ordered}, 0) {operator} julianday(?)" if self._is_text else super().compared(operator)

    @property
    def unset(self) -> str:
        """See `Column.unset`. Zero marks nothing, unless a partial index says that open rows have null."""
        if self.facts.is_flag or self._indexed_as_null:
            return super().unset
        return f"coalesce({self.sql}, 0) = 0"
