"""A service's table as plain facts. Each back end fills them from its catalog, and adds its own in subclasses."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Literal, TypeAlias

import msgspec

ColumnKind: TypeAlias = Literal[
    "integer", "number", "boolean", "text", "bytes", "json", "uuid", "timestamp", "date", "enum", "other"
]


class ColumnFacts(msgspec.Struct, frozen=True, kw_only=True):
    """One column. `type`: as the database spells it.

    - `generated`: it takes no value.
    - `largest`: of an integer. `length`: the most characters of a text. `labels`: the values of an enum.
    - `loose`: equal values can differ in their text.
    - `untyped`: it stores values of other kinds too.
    """

    name: str
    type: str
    kind: ColumnKind = "other"
    nullable: bool
    has_default: bool
    generated: bool
    largest: int = 2**63 - 1
    length: int | None = None
    labels: Sequence[str] = ()
    loose: bool = False
    untyped: bool = False

    @property
    def holds_times(self) -> bool:
        """True for a timestamp, and for an integer that is large enough for the seconds since 1970."""
        return self.kind == "timestamp" or (self.kind == "integer" and self.largest >= 2**31 - 1)

    @property
    def is_flag(self) -> bool:
        """True if, as `done` or `dead`, it is true or false instead of a time or null."""
        if self.kind == "integer":
            return self.has_default or not self.nullable or not self.holds_times
        return self.kind == "boolean"


class IndexFacts(msgspec.Struct, frozen=True):
    """One index. An entry of `columns` is None for an expression or a prefix. `unique`: it is unique over all rows."""

    name: str
    unique: bool
    partial: bool
    columns: list[str | None]


class ForeignKeyFacts(msgspec.Struct, frozen=True):
    """A foreign key of another `table`. It `forbids` deleting a row, or else changes the rows that refer to it."""

    table: str
    forbids: bool


class TableFacts(msgspec.Struct, frozen=True, kw_only=True):
    """One table. In `indexes`, the primary key comes first. `references` are the foreign keys that lead here."""

    is_view: bool
    columns: Mapping[str, ColumnFacts]
    indexes: Sequence[IndexFacts]
    references: Sequence[ForeignKeyFacts]

    def unique_index(self, columns: Sequence[str]) -> IndexFacts | None:
        """Return an index by which these columns identify one row."""
        return next((index for index in self.indexes if index.unique and set(index.columns) <= set(columns)), None)
