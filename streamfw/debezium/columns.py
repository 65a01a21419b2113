"""The types of columns, from the schema of an event or from ``DebeziumEnvelope(columns=)``."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from typing import Any, Final, NamedTuple

from streamfw.brokerkit.option_errors import near


class Kind(NamedTuple):
    """The type of a column, or of its elements. `digits`: its scale, or the length of a bit string."""

    name: str
    digits: int | None = None


_LOGICAL: Final = {
    **{
        f"{unit}{name}": Kind(name.lower(), digits)
        for name in ("Time", "Timestamp")
        for unit, digits in (("", 3), ("Micro", 6), ("Nano", 9))
    },
    "ZonedTimestamp": Kind("timestamptz"),
    "Date": Kind("date"),
    "IsoDate": Kind("date"),
    "IsoTime": Kind("time"),
    "IsoTimestamp": Kind("timestamp"),
    "Interval": Kind("interval"),
    "MicroDuration": Kind("interval"),
    "Json": Kind("json"),
}
_SYNONYMS: Final = {
    "decimal": "numeric",
    "jsonb": "json",
    "hstore": "json",
    "varchar": "text",
    "character varying": "text",
    **dict.fromkeys(("char", "character", "bpchar", "citext", "name", "ltree", "uuid", "enum"), "text"),
    **dict.fromkeys(("smallint", "int", "integer", "bigint", "boolean", "real", "double precision", "timetz"), "text"),
    **dict.fromkeys(("varbit", "bit varying"), "bit"),
}
_TYPES: Final = (
    *_SYNONYMS,
    "timestamp",
    "timestamptz",
    "time",
    "date",
    "interval",
    "numeric",
    "money",
    "json",
    "bit",
    "bytea",
    "hex",
    "text",
)
_TYPE: Final = re.compile(r"([a-z ]+?) *(?:\( *(\d+) *(?:, *(-?\d+) *)?\))?(?: (with|without) time zone)?(?: *\[\])*")
_PART: Final = r'"(?:[^"]|"")+"|[^".]+'


def kind_in(schema: Mapping[str, Any]) -> Kind:
    """Return the type that the schema of a column names."""
    schema = schema.get("items") or schema
    name = str(schema.get("name")).rpartition(".")[2]
    parameters = schema.get("parameters") or {}
    if "scale" in parameters:
        return Kind("numeric", _digits(int(parameters["scale"])))
    if name == "Bits":
        return Kind("bit", _digits(int(parameters.get("length", 0)) % (2**31 - 1)))  # that length stands for any
    return _LOGICAL.get(name, Kind("text"))


def _digits(count: int) -> int:
    """Bound a scale or a length, because each value is padded to it."""
    if count > 1 << 20:
        raise ValueError(f"its schema has a column with {count} digits")
    return count


def _declared_kind(column: str, sql: str) -> Kind:
    found = _TYPE.fullmatch(" ".join(str(sql).lower().split()))
    if found is None or found[1] not in _TYPES:
        raise ValueError(f"columns={{{column!r}: {sql!r}}}: a type of Postgres is needed{near(str(sql), _TYPES)}")
    name = _SYNONYMS.get(found[1], found[1])
    size = found[2]
    scale = found[3]
    zone = found[4]
    if name.startswith("time"):
        digits = int(size or 6)
        return Kind(name + "tz" * (zone == "with"), 3 if digits <= 3 else 6 if digits <= 6 else 9)
    if name == "numeric":  # Debezium reads a negative scale as a large one
        return Kind(name, int(scale or 0) & 0x7FF if size else None)
    return Kind("numeric", 2) if name == "money" else Kind(name, int(size or 0))


class Declared:
    """The declared columns of one table. Raises `ValueError` for a wrong name or type."""

    def __init__(self, columns: Mapping[str, str]) -> None:
        if not isinstance(columns, Mapping):
            raise ValueError(f'columns={columns!r}: names with types are needed, such as {{"at": "timestamp(3)"}}')
        self.kinds: dict[str, Kind] = {}
        self._table: list[str] = []  # with its schema, as far as the names have them
        for name, sql in columns.items():
            if not re.fullmatch(rf"(?:{_PART})(?:\.(?:{_PART})){{0,2}}", name):
                raise ValueError(f"columns=: {name!r} is none of column, table.column and schema.table.column")
            *table, column = (one[1:-1].replace('""', '"') if one[0] == '"' else one for one in re.findall(_PART, name))
            if not self._is_table(table):
                raise ValueError(
                    f"columns=: {name!r} is not in {'.'.join(self._table)!r}: give each table its own codec"
                )
            if column in self.kinds:
                raise ValueError(f"columns=: {column!r} is declared twice")
            self._table = max(self._table, table, key=len)
            self.kinds[column] = _declared_kind(name, sql)

    def _is_table(self, table: list[str]) -> bool:
        return all(ours == theirs for ours, theirs in zip(self._table[::-1], table[::-1], strict=False))

    def check(self, schema: str, table: str, columns: Collection[str]) -> None:
        """Raise `ValueError` if a declaration does not apply to an event with these columns."""
        name = f"{schema}.{table}"
        if not self._is_table([schema, table]):
            raise ValueError(f"columns= names table {'.'.join(self._table)!r}, and the event is from {name!r}")
        for column in self.kinds:
            if column not in columns:
                raise ValueError(f"columns= names {column!r}, which {name!r} lacks{near(column, sorted(columns))}")
