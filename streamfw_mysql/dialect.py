"""The SQL of MySQL and MariaDB, and values as literals.

Statements are sent as text, so that several share a round trip, on any driver. In a statement that is not yet filled,
NUL stands for a question mark that is no value.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from datetime import date, datetime, timedelta
from decimal import Decimal
from typing import Any, Final

from streamfw.brokerkit.sql.database import Dialect

from .errors import number, refuses_row

_LONGEST_NAME: Final = 380  # the width of the columns for names
_BESIDES: Final = 8192  # bytes for the statement, and for the headers that a dead letter adds
_PLAIN: Final = re.compile(r"[\w.:/@+ -]+", re.ASCII).fullmatch


class MySqlDialect(Dialect):
    """See `Dialect`. Its `collation` compares bytes. ``utf8mb4_bin`` would ignore trailing spaces."""

    collation = "utf8mb4_0900_bin"
    partial_indexes = False
    lock = "for update"
    skip_locked = "for update skip locked"
    latest = "lock in share mode"
    longest_name = _LONGEST_NAME

    def __init__(self, packet: int = 1 << 30) -> None:
        self._packet = packet

    def size_refusal(self, size: int) -> str | None:
        """See `Dialect.size_refusal`. A statement has two digits for each byte."""
        if (needed := 2 * size + _BESIDES) <= self._packet:
            return None
        return f"it needs max_allowed_packet={needed}, and MySQL has {self._packet}: raise that setting of the server"

    def quoted(self, name: str) -> str:
        """See `Dialect.quoted`."""
        return f"`{self.verbatim(name).replace('`', '``')}`"

    def verbatim(self, sql: str) -> str:
        """See `Dialect.verbatim`."""
        return sql.replace("?", "\0")

    def indexed(self, table: str, index: str | None = "primary") -> str:
        """See `Dialect.indexed`. The optimizer prefers a scan if a statement names most rows of a table."""
        return table if index is None else f"{table} force index ({self.quoted(index)})"

    def by_ranges(self, column: str) -> str:
        """See `Dialect.by_ranges`. Even a forced index is scanned if it has all columns of the statement."""
        return f" and {column} <=> {column}"

    def null_range(self, column: str) -> str:
        """See `Dialect.null_range`. A plain ``is null`` may be a lookup instead of a range, and the server then sorts
        all its rows. Times before 1970 do not occur."""
        return f"({column} is null or {column} < 0)"

    def delete(self, table: str, index: str | None = "primary") -> str:
        """See `Dialect.delete`. Only this syntax takes an index."""
        return f"delete {table} from {self.indexed(table, index)}"

    def on_conflict(self, key: Sequence[str], replaced: Sequence[str] = ()) -> str:
        """See `Dialect.on_conflict`."""
        changes = ", ".join([f"{column} = values({column})" for column in replaced])
        return f"on duplicate key update {changes or f'{key[0]} = {key[0]}'}"

    def refusal(self, error: Exception) -> str | None:
        """See `Dialect.refusal`. Only the statement is rolled back."""
        return str(error) if refuses_row(error) else None

    def lacks_name(self, error: Exception) -> bool:
        """See `Dialect.lacks_name`."""
        return number(error) in (1054, 1176)


class MariaDbDialect(MySqlDialect):
    """The same, with MariaDB's name of the collation."""

    collation = "utf8mb4_nopad_bin"


def dialect_of(version: str, packet: int = 1 << 30) -> MySqlDialect:
    """Return the dialect for the values of ``version()`` and ``max_allowed_packet``."""
    return MariaDbDialect(packet) if "MariaDB" in version else MySqlDialect(packet)


def _text(value: str) -> str:
    return f"'{value}'" if _PLAIN(value) else f"_utf8mb4 x'{value.encode('utf-8', 'surrogateescape').hex()}'"


def _duration(value: timedelta) -> str:
    return f"sec_to_time({value.total_seconds():f})"


_LITERALS: Final[Mapping[type, Callable[[Any], str]]] = {
    int: str,
    bool: str,
    str: _text,
    type(None): lambda _: "null",
    float: "{:.17e}".format,
    Decimal: "{:f}".format,
    timedelta: _duration,
    **dict.fromkeys((bytes, bytearray, memoryview), lambda value: f"_binary x'{value.hex()}'"),
    **dict.fromkeys((date, datetime), "'{!s}'".format),
}


def literal(value: object) -> str:
    """Return a value as SQL that means the same in every ``sql_mode`` and character set of a session."""
    if (convert := _LITERALS.get(type(value))) is not None:
        return convert(value)
    for kind in (int, float):
        if isinstance(value, kind):
            return literal(kind(value))
    return _text(str.__str__(value)) if isinstance(value, str) else literal(bytes(memoryview(value)))  # type: ignore[arg-type]


def filled(sql: str, values: Sequence[object]) -> str:
    """Return a statement with its values."""
    template = sql.replace("%", "%%").replace("?", "%s").replace("\0", "?")
    return template % tuple([value if type(value) is int else literal(value) for value in values])
