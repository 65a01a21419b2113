"""A service's table as plain facts. Each back end fills them from its catalog, and adds its own in subclasses."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Literal, TypeAlias

import msgspec

Kind: TypeAlias = Literal[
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
    kind: Kind = "other"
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
        """True for a timestamp, and for an integer with room for the seconds since 1970."""
        return self.kind == "timestamp" or (self.kind == "integer" and self.largest >= 2**31 - 1)

    @property
    def is_flag(self) -> bool:
        """True if, as `done` or `dead`, it is true or false instead of a time or null."""
        if self.kind == "integer":
            return self.has_default or not self.nullable or not self.holds_times
        return self.kind == "boolean"


class Index(msgspec.Struct, frozen=True):
    """`columns`: None for an expression or a prefix. `unique`: over all rows."""

    name: str
    unique: bool
    partial: bool
    columns: list[str | None]


class Reference(msgspec.Struct, frozen=True):
    """A foreign key of another `table`. It `forbids` deleting a row, or else changes the rows that refer to it."""

    table: str
    forbids: bool


class TableFacts(msgspec.Struct, frozen=True, kw_only=True):
    """`indexes`: the primary key comes first. `references`: the foreign keys that lead here."""

    is_view: bool
    columns: Mapping[str, ColumnFacts]
    indexes: Sequence[Index]
    references: Sequence[Reference]

    def unique_index(self, columns: Sequence[str]) -> Index | None:
        """Return an index by which these columns identify one row."""
        return next((one for one in self.indexes if one.unique and set(one.columns) <= set(columns)), None)
