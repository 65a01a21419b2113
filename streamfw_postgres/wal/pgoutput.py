"""Decoder of the logical replication protocol, without I/O.

The format is described in the PostgreSQL manual, "Logical Replication Message Formats". Only the parts that are needed
at once are decoded here. The columns of a row stay as they are until a handler takes it (`rows`).
"""

from __future__ import annotations

import struct
from collections.abc import Collection, Iterable
from typing import Any, Final, TypeAlias

import msgspec

from streamfw.change import Operation
from streamfw.errors import BrokerRefused

from .values import ColumnType

_BEGIN: Final = struct.Struct("!xqqI").unpack_from
_COMMIT: Final = struct.Struct("!xBqqq").unpack_from
_HEAD: Final = struct.Struct("!BiBq16xBI")  # CopyData, XLogData, and five bytes, which every message of the log has
_HEAD_AT: Final = _HEAD.unpack_from
_OID: Final = struct.Struct("!I").unpack_from
_LENGTH: Final = struct.Struct("!i").unpack_from
_COUNT: Final = struct.Struct("!h").unpack_from
_EPOCH: Final = 946_684_800.0  # 2000-01-01 in seconds since 1970
_OPERATIONS: Final[dict[int, Operation]] = {73: "insert", 85: "update", 68: "delete"}


class Unchanged:
    """The value of a large column that an update has not changed. The log does not contain it."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "UNCHANGED"


UNCHANGED: Final = Unchanged()


class Transaction(msgspec.Struct, gc=False):
    """The transaction of some changes. `lsn`: where its commit is in the log. `committed_at`: seconds since 1970."""

    lsn: int
    committed_at: float
    xid: int
    previous: int = 0
    """The end of the transaction before it in this session."""
    origin: str | None = None
    """The replication origin, if the transaction was replayed from another server."""
    origin_lsn: int | None = None


class Column(msgspec.Struct, frozen=True):
    """A column of a table. `key`: whether it identifies a row in updates and deletes. `type_oid`: of `pg_type`."""

    name: str
    type_oid: int
    key: bool
    modifier: int = -1
    """``atttypmod``, such as the precision."""


class Relation(msgspec.Struct, eq=False):
    """A table at some moment. There is a new one after its columns have changed.

    - `identity`: its replica identity, ``d`` (primary key), ``f`` (full), ``i`` (index) or ``n`` (nothing).
    - `types`: how to read the columns. Whoever reads the log adds them, because some types are only known to the
      database.
    - `type_names`: the schema and name that the log has for types of this database, by oid. For a domain, those of its
      base type.
    - `today`: the current name of each column that still exists. `altered`: a column's definition is newer.
    """

    oid: int
    schema: str
    table: str
    identity: str
    columns: tuple[Column, ...]
    types: tuple[ColumnType, ...] = ()
    key: tuple[str, ...] = ()
    """The columns that identify a row."""
    key_is_first: bool = False
    """Whether the first column identifies a row alone."""
    type_names: dict[int, tuple[str, str]] = {}
    today: dict[str, str] = {}
    altered: bool = False

    def __post_init__(self) -> None:
        self.key = tuple(column.name for column in self.columns if column.key)
        self.key_is_first = bool(self.columns) and self.key == (self.columns[0].name,)

    def identify_by(self, names: Collection[str]) -> None:
        """Let these columns identify a row."""
        self.columns = tuple(msgspec.structs.replace(one, key=one.name in names) for one in self.columns)
        self.__post_init__()

    @property
    def name(self) -> str:
        """The name with its schema, unless that is ``public``."""
        return self.table if self.schema == "public" else f"{self.schema}.{self.table}"


class ChangedRow(msgspec.Struct, gc=False, eq=False):
    """One change. `data` is its message. `number`: its place in the transaction, from 0 on."""

    operation: Operation
    relation: Relation
    transaction: Transaction
    number: int
    data: bytes
    lsn: int = 0
    """The position of the change itself. 0 for a copied row."""

    def images(self) -> tuple[list[Any] | None, list[Any] | None]:
        """Return the old and the new row, each with one value per column: its text as bytes, None, or `UNCHANGED`. The
        old row may have only the key, with None for the rest."""
        data = self.data
        count = len(self.relation.columns)
        if self.operation in ("insert", "snapshot"):
            return None, _values(data, 6, count)[0]
        if self.operation == "truncate":
            return None, None
        if data[5:6] == b"N":  # an update without the old row
            return None, _values(data, 6, count)[0]
        old, at = _values(data, 6, count)
        if self.operation == "delete":
            return old, None
        new = _values(data, at + 1, count)[0]
        if UNCHANGED in new:  # the old row has a large value that is part of the identity
            new = [was if now is UNCHANGED and was is not None else now for was, now in zip(old, new, strict=True)]
        return old, new

    @property
    def nbytes(self) -> int:
        """Its size, for the subscriber's `max_bytes`."""
        return len(self.data)

    @property
    def has_old_row(self) -> bool:
        """Whether the old row is complete. Otherwise there is at most its key."""
        return self.data[5] == 79  # O


class LogicalMessage(msgspec.Struct, gc=False, eq=False):
    """A message that was written with ``pg_logical_emit_message``."""

    prefix: str
    content: bytes
    transaction: Transaction
    number: int
    lsn: int = 0


class Commit(msgspec.Struct, gc=False):
    """The end of a transaction. `end`: the position behind it, which confirms it."""

    transaction: Transaction
    end: int


Event: TypeAlias = ChangedRow | LogicalMessage | Commit | Relation


def in_runs(events: Iterable[Event]) -> list[Event | list[ChangedRow]]:
    """Return the events, with consecutive changes of one transaction, table and operation as lists."""
    found: list[Event | list[ChangedRow]] = []
    run: list[ChangedRow] = []
    relation = None
    operation = None
    transaction = None
    for event in events:
        if type(event) is not ChangedRow:
            found.append(event)
            relation = None
        elif event.relation is relation and event.operation is operation and event.transaction is transaction:
            run.append(event)
        else:
            run = [event]
            relation = event.relation
            operation = event.operation
            transaction = event.transaction
            found.append(run)
    return found


def _values(data: bytes, at: int, count: int) -> tuple[list[Any], int]:
    """Return the values of the row at a position, and the position behind it."""
    values: list[Any] = []
    try:
        if _COUNT(data, at)[0] != count:
            raise ValueError("a row has another number of columns than its table")
        at += 2
        for _ in range(count):
            kind = data[at]
            if kind == 116:  # t: text
                (length,) = _OID(data, at + 1)  # without a sign, so that a negative one is too long
                at += 5 + length
                values.append(data[at - length : at])
            elif kind == 110:  # n: null
                values.append(None)
                at += 1
            elif kind == 117:  # u: unchanged
                values.append(UNCHANGED)
                at += 1
            else:
                raise ValueError(f"a column has the unknown format {chr(kind)!r}")
        data[at - 1]  # the last value has to end within the row
    except (IndexError, struct.error):
        raise ValueError("a row ends early") from None
    return values, at


def packed_values(values: Collection[bytes | Unchanged | None]) -> bytes:
    """Return a row in the form that the log has."""
    parts = [len(values).to_bytes(2)]
    for value in values:
        if isinstance(value, bytes):
            parts += (b"t", len(value).to_bytes(4), value)
        else:
            parts.append(b"n" if value is None else b"u")
    return b"".join(parts)


def _text(data: bytes, at: int) -> tuple[str, int]:
    end = data.index(b"\0", at)
    return data[at:end].decode(), end + 1


class Decoder:
    """Decodes the messages of one session. The server describes each table before its first change."""

    def __init__(self) -> None:
        self._relations: dict[int, Relation] = {}
        self._transaction = Transaction(0, 0.0, 0)
        self._type_names: dict[int, tuple[str, str]] = {}
        self._number = 0
        self._previous = 0
        self.inside = False
        """Whether the end of a transaction is still to come."""

    def read(self, stream: bytes, at: int) -> tuple[list[Event], list[int], int]:
        """Decode the messages of the log from a place of the stream on, until another or an incomplete one. Return the
        events, the bytes of each, and the place behind them. Raises `BrokerRefused` for prepared transactions."""
        events: list[Event] = []
        sizes: list[int] = []
        relations = self._relations
        end = len(stream)
        last = end - _HEAD.size
        while at <= last:
            frame, length, content, position, kind, oid = _HEAD_AT(stream, at)
            after = at + 1 + length
            if frame != 100 or content != 119 or after > end or length < 30:  # d: data, w: a part of the log
                break
            data = stream[at + 30 : after]
            at = after
            if kind in _OPERATIONS:
                number = self._number
                events.append(ChangedRow(_OPERATIONS[kind], relations[oid], self._transaction, number, data, position))
                sizes.append(length)
                self._number = number + 1
            else:
                for event in self._decode(data, position):
                    events.append(event)
                    sizes.append(length)
        return events, sizes, at

    def _decode(self, data: bytes, position: int) -> list[Event]:
        """Return what a message means that is no insert, update or delete. Usually that is one event."""
        kind = data[0]
        if kind == 66:  # B: begin
            lsn, committed_at, xid = _BEGIN(data)
            self._transaction = Transaction(lsn, committed_at / 1e6 + _EPOCH, xid, self._previous)
            self._number = 0
            self.inside = True
            return []
        if kind == 67:  # C: commit
            self._previous = _COMMIT(data)[2]
            self.inside = False
            return [Commit(self._transaction, self._previous)]
        if kind == 82:  # R: relation
            relation = _relation(data)
            relation.type_names = self._type_names
            self._type_names = {}
            self._relations[relation.oid] = relation
            return [relation]
        if kind == 77:  # M: logical message
            return self._message(data)
        if kind == 84:  # T: truncate
            return self._truncated(data, position)
        if kind == 79:  # O: origin
            self._transaction.origin_lsn = int.from_bytes(data[1:9])
            self._transaction.origin = _text(data, 9)[0]
            return []
        if kind == 89:  # Y: a type of the next relation
            schema, at = _text(data, 5)
            self._type_names[_OID(data, 1)[0]] = schema, _text(data, at)[0]
            return []
        raise BrokerRefused(
            f"Postgres: the log has a message of the unknown kind {chr(kind)!r}. Slots with two_phase=true are not "
            "supported"
        )

    def _message(self, data: bytes) -> list[Event]:
        transactional = data[1] & 1
        (lsn,) = struct.unpack_from("!q", data, 2)
        prefix, at = _text(data, 10)
        (length,) = _LENGTH(data, at)
        content = data[at + 4 : at + 4 + length]
        if not transactional:
            # Its position is the end of its record, where a commit may begin. So it comes before that one's change 0.
            alone = Transaction(lsn, 0.0, 0)
            return [LogicalMessage(prefix, content, alone, -1), Commit(alone, lsn)]
        self._number += 1
        return [LogicalMessage(prefix, content, self._transaction, self._number - 1, lsn)]

    def _truncated(self, data: bytes, position: int) -> list[Event]:
        (count,) = _LENGTH(data, 1)
        found: list[Event] = []
        for place in range(count):
            relation = self._relations[_OID(data, 6 + 4 * place)[0]]
            found.append(ChangedRow("truncate", relation, self._transaction, self._number, data, position))
            self._number += 1
        return found


def _relation(data: bytes) -> Relation:
    (oid,) = _OID(data, 1)
    schema, at = _text(data, 5)
    table, at = _text(data, at)
    identity = chr(data[at])
    (count,) = _COUNT(data, at + 1)
    at += 3
    columns = []
    for _ in range(count):
        key = bool(data[at] & 1)
        name, at = _text(data, at + 1)
        columns.append(Column(name, _OID(data, at)[0], key, _LENGTH(data, at + 4)[0]))
        at += 8
    if len({column.name for column in columns}) < count:
        raise ValueError("a table has two columns of one name")
    return Relation(oid, schema or "pg_catalog", table, identity, tuple(columns))
