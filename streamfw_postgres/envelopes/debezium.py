"""The envelope ``debezium``: keys, headers and events as from Debezium 3.7 with Connect's JSON converter."""

from __future__ import annotations

import json
import re
import time
import uuid
from collections.abc import Sequence
from decimal import Decimal
from typing import Any, Final, Literal

import msgspec

from streamfw.debezium.values import decimal_text
from streamfw.message import TOMBSTONE, Headers, Message
from streamfw_postgres.wal.pgoutput import ChangedRow, Relation, Transaction
from streamfw_postgres.wal.row_json import JsonColumn, RowJson, json_object, literal
from streamfw_postgres.wal.rows import key_of
from streamfw_postgres.wal.values import Writer

from .catalog import TableFacts
from .debezium_types import STRING, Decimals, Schema, connect_type, default_of, named, schema, struct_of
from .forms import INSERTS, Part

_encode: Final = msgspec.json.encode
_RUN: Final = str(uuid.uuid4())
_TEXT = schema("string")
_LONG = schema("int64")
_MAYBE_TEXT = schema("string", True)
_MAYBE_LONG = schema("int64", True)
_SNAPSHOTS: Final = "true,first,first_in_data_collection,last_in_data_collection,last,false,incremental"
_SOURCE: Final = struct_of(
    version=_TEXT,
    connector=_TEXT,
    name=_TEXT,
    ts_ms=_LONG,
    snapshot=named(_MAYBE_TEXT, "data.Enum", parameters={"allowed": _SNAPSHOTS}, default="false"),
    db=_TEXT,
    sequence=_MAYBE_TEXT,
    ts_us=_MAYBE_LONG,
    ts_ns=_MAYBE_LONG,
    schema=_TEXT,
    table=_TEXT,
    txId=_MAYBE_LONG,
    lsn=_MAYBE_LONG,
    xmin=_MAYBE_LONG,
    origin=_MAYBE_TEXT,
    origin_lsn=_MAYBE_LONG,
)
_BLOCK: Final = struct_of(id=_TEXT, total_order=_LONG, data_collection_order=_LONG)


class DebeziumOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Options of ``envelope="debezium"``.

    - `schemas`: keys and events contain their schema.
    - `key`: ``struct`` is ``{"id":1}``, and ``text`` is ``1``, as in the other envelopes.
    - `decimals`: Debezium's ``decimal.handling.mode``.
    - `prefix`: Debezium's ``topic.prefix``, for ``source.name`` and the names of schemas (default: from `name`).
    - `truncates`: also send truncations.
    - `unknown_types`: also send the columns that Debezium leaves out, with the values of the other envelopes.
    - `null_as_default`: send the default of a column instead of null, as Connect's ``replace.null.with.default`` does.

    A few rare values differ from Debezium's. ``python -m tests.debezium.oracle`` compares the records of both programs.

    - Intervals are exact, where Debezium may be off by a microsecond.
    - Values of the type ``name``, and enum arrays that contain nulls, are sent. Debezium sends null for them.
    - Arrays of ``bit`` are sent only with `unknown_types`.
    - Defaults, ``not null`` and enum labels come from the table's current definition.

    ``source.snapshot`` is never ``first`` or ``last``, and each record has one more header, with its message id. A
    table without a key has no tombstones. If the index of ``replica identity using index`` lacks the primary key, its
    columns are the message's key. ``xml`` and PostGIS columns have not been compared.
    """

    schemas: bool = False
    key: Literal["struct", "text"] = "struct"
    decimals: Decimals = "precise"
    prefix: str | None = None
    truncates: bool = False
    unknown_types: bool = False
    null_as_default: bool = False


class DebeziumForm:
    """The events of one table."""

    def __init__(self, relation: Relation, facts: TableFacts, options: DebeziumOptions) -> None:
        self._options = options
        self._key_names = facts.key
        self._fields: dict[str, Schema] = {}
        self._key_only: list[JsonColumn] = []  # for an old row of which the log has only the key
        self.left_out: list[str] = []
        """The columns whose types Debezium does not know."""
        columns = self._columns(relation, facts)
        key = [columns[name]._replace(write=_as_java(columns[name].write, self._fields[name])) for name in facts.key]
        self._json = RowJson(list(columns.values()), key)
        self._inserted = self._json.inserted
        self._struct_key = options.key == "struct" and bool(key)
        context = {
            "connectorLogicalName": options.prefix or "",
            "taskId": "0",
            "connectorName": "postgresql",
            "runId": _RUN,
        }
        self._headers = Headers({f"__debezium.context.{name}": value for name, value in context.items()})
        self._names = tuple(map(_encode, (options.prefix, facts.database, relation.schema, relation.table)))
        self._head = b'{"before":'
        self._tail = b""
        self._key_template = b"%b"
        if options.schemas:
            self._add_schemas(f"{options.prefix}.{relation.schema}.{relation.table}")
        self._transaction: Transaction | None = None
        self._pieces = (b"", b"", b"", b"")

    def _columns(self, relation: Relation, facts: TableFacts) -> dict[str, JsonColumn]:
        options = self._options
        columns = {}
        for place, column in enumerate(relation.columns):
            name = column.name
            kind = connect_type(facts.types, column.type_oid, column.modifier, options.decimals)
            if kind is None:
                if not options.unknown_types and name not in facts.key:
                    self.left_out.append(name)
                    continue
                kind = STRING if options.schemas else STRING._replace(write=relation.types[place].json)
            default = default_of(kind, facts.defaults.get(name))
            required = name in facts.required
            self._fields[name] = kind.schema | {"optional": kind.schema["optional"] or not required}
            if default:
                self._fields[name]["default"] = msgspec.Raw(default)
            null = default if default and options.null_as_default else b"null"
            columns[name] = JsonColumn(place, _encode(name), kind.write, null, kind.unchanged)
            self._key_only.append(columns[name]._replace(null=default or (kind.zero if required else b"null")))
        return columns

    def _add_schemas(self, name: str) -> None:
        row = struct_of(**self._fields) | {"optional": True, "name": f"{name}.Value"}
        event = struct_of(
            before=row,
            after=row,
            source=named(_SOURCE, "connector.postgresql.Source"),
            transaction=_BLOCK | {"optional": True, "name": "event.block", "version": 1},
            op=_TEXT,
            ts_ms=_MAYBE_LONG,
            ts_us=_MAYBE_LONG,
            ts_ns=_MAYBE_LONG,
        ) | {"name": f"{name}.Envelope", "version": 2}
        key = struct_of(**{one: self._fields[one] for one in self._key_names}) | {"name": f"{name}.Key"}
        self._head = b'{"schema":%b,"payload":{"before":' % _encode(event)
        self._tail = b"}"
        self._key_template = b'{"schema":%b,"payload":%%b}' % literal(key)

    def messages(self, row: ChangedRow, change: Message) -> Sequence[Part]:
        """Return the messages of a change. A new key becomes a delete and an insert."""
        if row.transaction is not self._transaction:
            self._begin(row)
        headers = self._headers
        if row.operation in INSERTS:
            after, key = self._inserted(row.data)
            event = self._event(row, b"c" if row.operation == "insert" else b"r", b"null", after)
            return (((self._key_template % key).decode() if self._struct_key else change.key, event, headers),)
        if row.operation == "truncate":
            return ((None, self._event(row, b"t", b"null", b"null"), headers),) if self._options.truncates else ()
        old, new = row.images()
        before = json_object(self._json.columns if row.has_old_row else self._key_only, old)
        if new is None:
            return self._deleted(row, self._key(row, old), before, headers)
        after = json_object(self._json.columns, new)
        new_key = self._key(row, new)
        if old is None or (old_key := self._key(row, old)) == new_key:
            return ((new_key, self._event(row, b"u", before, after), headers),)
        return (
            *self._deleted(row, old_key, before, self._with_key("newkey", new)),
            (new_key, self._event(row, b"c", b"null", after), self._with_key("oldkey", old)),
        )

    def _key(self, row: ChangedRow, image: list[Any] | None) -> str | None:
        if self._struct_key:
            return (self._key_template % json_object(self._json.key, image)).decode()
        return key_of(row, image)

    def _deleted(self, row: ChangedRow, key: str | None, before: bytes, headers: Headers) -> Sequence[Part]:
        event = key, self._event(row, b"d", before, b"null"), headers
        return (event,) if key is None else (event, (key, TOMBSTONE, headers))

    def _with_key(self, header: str, image: list[Any]) -> Headers:
        pairs = zip(self._key_names, self._json.key, strict=True)
        columns = [one._replace(write=_in_header(one.write, self._fields[name])) for name, one in pairs]
        return Headers.of(((f"__debezium.{header}", json_object(columns, image)), *self._headers.pairs))

    def _begin(self, row: ChangedRow) -> None:
        """Write the pieces that the events of a transaction share."""
        transaction = row.transaction
        self._transaction = transaction
        prefix, database, namespace, table = self._names
        committed = round(transaction.committed_at * 10**6)
        now = time.time_ns()
        copied = row.operation == "snapshot"
        previous = b'\\"%d\\"' % transaction.previous if transaction.previous and not copied else b"null"
        self._pieces = (
            b',"source":{"version":"3.7.0.Final","connector":"postgresql","name":%b,"ts_ms":%d,"snapshot":"%b",'
            b'"db":%b,"sequence":"[%b,\\"'
            % (prefix, committed // 1000, b"true" if copied else b"false", database, previous),
            b'\\"]","ts_us":%d,"ts_ns":%d000,"schema":%b,"table":%b,"txId":%d,"lsn":'
            % (committed, committed, namespace, table, transaction.xid),
            b',"xmin":null,"origin":%b,"origin_lsn":%b},"transaction":null,"op":"'
            % (_encode(transaction.origin), _encode(transaction.origin_lsn)),
            b'","ts_ms":%d,"ts_us":%d,"ts_ns":%d}%b' % (now // 10**6, now // 1000, now, self._tail),
        )

    def _event(self, row: ChangedRow, code: bytes, before: bytes, after: bytes) -> bytes:
        source, table, origin, times = self._pieces
        lsn = _encode(row.lsn or row.transaction.lsn)
        return b"".join((self._head, before, b',"after":', after, source, lsn, table, lsn, origin, code, times))


_ESCAPED: Final = re.compile(rb"\\\\|\\u....|[\xf0-\xf4]...")


def _as_java(write: Writer, field: Schema) -> Writer:
    """Return a writer with the spelling of Jackson, because the bytes of a key decide its partition."""
    if field["type"] == "string" and field.get("name") != "io.debezium.data.Uuid":
        return lambda raw: _ESCAPED.sub(_java_escape, write(raw))
    return (lambda raw: _java_float(write(raw))) if field["type"] in ("float", "double") else write


def _java_escape(found: re.Match[bytes]) -> bytes:
    escape = found[0] if found[0].isascii() else json.dumps(found[0].decode())[1:-1].encode()
    return escape.upper().replace(b"U", b"u")


def _java_float(text: bytes) -> bytes:
    if text.startswith(b'"') or not float(text) or 1e-3 <= abs(float(text)) < 1e7:
        return text
    digits, _, exponent = f"{Decimal(text.decode()).normalize():E}".partition("E")
    return f"{digits}{'' if '.' in digits else '.0'}E{int(exponent)}".encode()


def _in_header(write: Writer, field: Schema) -> Writer:
    """Return a writer with the spelling of Connect's header converter, which is not quite JSON."""
    parameters = field.get("parameters")

    def written(raw: bytes) -> bytes:
        value = msgspec.json.decode(text := write(raw))
        if not isinstance(value, str):
            return text
        if isinstance(parameters, dict) and "scale" in parameters:
            return decimal_text(value, int(parameters["scale"])).encode()
        return b'"%b"' % value.replace("\\", "\\\\").replace('"', '\\"').encode()

    return written
