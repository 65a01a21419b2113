"""A column of a service's table, and its values."""

from __future__ import annotations

import re
from collections.abc import Mapping
from datetime import datetime
from typing import Final

from streamfw.brokerkit.own_tables.facts import ColumnFacts, Kind
from streamfw.brokerkit.sql.database import Record
from streamfw.brokerkit.sql.own_columns import OwnColumn, duration_in
from streamfw.codec.row_types import Wanted

from .dialect import MySqlDialect, literal

FACTS: Final = (
    "column_name, data_type, column_type, is_nullable, datetime_precision, character_maximum_length, "
    "character_set_name, column_default, extra"
)
"""What `TypedColumn` takes from ``information_schema.columns``."""
_BITS: Final = {"bigint": 63, "int": 31, "mediumint": 23, "smallint": 15, "tinyint": 7}
_KINDS: Final[Mapping[str, Kind]] = {
    **dict.fromkeys(_BITS, "integer"),
    **dict.fromkeys(("decimal", "float", "double"), "number"),
    **dict.fromkeys(("datetime", "timestamp"), "timestamp"),
    **dict.fromkeys(("varchar", "char", "tinytext", "text", "mediumtext", "longtext"), "text"),
    **dict.fromkeys(("binary", "varbinary", "tinyblob", "blob", "mediumblob", "longblob"), "bytes"),
    "bit": "boolean",
    "date": "date",
    "json": "json",
    "uuid": "uuid",
    "enum": "enum",
}


class TypedColumn(OwnColumn):
    """See `OwnColumn`. `base`: the name of its type. `is_json`: a constraint of MariaDB says so."""

    def __init__(self, dialect: MySqlDialect, found: Record, is_json: bool) -> None:
        name, self.base, type, nullable, digits, length, self._charset, default, extra = found
        self._dialect = dialect
        self.default = (default or "").lower()
        self.extra = extra.lower()
        kind = "json" if is_json else "uuid" if type == "char(32)" else _KINDS.get(self.base, "other")
        labels = re.findall(r"'((?:[^']|'')*)'", type) if kind == "enum" else []
        facts = ColumnFacts(
            name=name, type=type, kind=kind, nullable=nullable == "YES", length=length,
            has_default=default not in (None, "NULL") or "auto_increment" in self.extra,
            generated="virtual" in self.extra or "stored" in self.extra,
            largest=2 ** (_BITS.get(self.base, 63) + ("unsigned" in type)) - 1,
            labels=[label.replace("''", "'") for label in labels],
        )  # fmt: skip
        super().__init__(dialect.quoted(name), facts)
        if kind == "timestamp":
            self.step = 10 ** (6 - (digits or 0))

    def literal(self, value: str | int) -> str:
        """See `OwnColumn.literal`."""
        return literal(value)

    def _timestamp(self, time: datetime) -> object:
        """The server would round up."""
        return time.replace(microsecond=time.microsecond - time.microsecond % self.step)

    def plain(self, value: object, wanted: Wanted) -> object:
        """See `OwnColumn.plain`."""
        if self.base == "bit" and isinstance(value, bytes):
            value = int.from_bytes(value)
        if self.facts.type == "tinyint(1)" and value in (0, 1) and int not in wanted:
            return bool(value)
        return super().plain(value, wanted)

    def taken(self, value: object) -> object:
        """See `OwnColumn.taken`."""
        span = duration_in(value) if self.base == "time" and isinstance(value, str) else None
        return super().taken(value) if span is None else span

    def fitted(self, value: object) -> object:
        """See `Column.fitted`. The length of a text type counts bytes."""
        if not isinstance(value, str) or self.facts.kind not in ("text", "uuid"):
            return super().fitted(value)
        text = value if self._charset == "utf8mb4" else value.encode("ascii", "backslashreplace").decode()
        length = self.facts.length
        return text[:length] if "char" in self.base else text.encode()[:length].decode(errors="ignore")

    @property
    def counted(self) -> str:
        """See `Column.counted`."""
        return f"least(coalesce({self.sql}, 0), {self.facts.largest - 1}) + 1"

    @property
    def exact(self) -> str:
        """See `Column.exact`."""
        return f"convert({self.sql} using utf8mb4) collate {self._dialect.collation}" if self._charset else self.sql
