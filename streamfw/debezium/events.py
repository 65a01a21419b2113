"""The codec for Debezium's events.

Some values differ from those of `Wal`. `Change.lsn` is that of the change, not of the commit. A month in an interval
has 30.4375 days, not 30. Null becomes the column's default, unless ``replace.null.with.default=false``. In a field of
the type ``str`` or ``Any``, values such as ``money``, ``timetz`` and ``hstore`` keep Debezium's form.
"""

from __future__ import annotations

import datetime as dt
from collections.abc import Callable, Collection, Mapping
from functools import lru_cache
from typing import Any, Final, Literal, TypeAlias

import msgspec

from streamfw.change import Change, Operation
from streamfw.codec import JsonCodec, KeyedDecoder
from streamfw.codec.row_types import ANY, RowType, json_value

from .columns import Declared, Kind, kind_in
from .values import UNAVAILABLE, Ambiguous, ColumnReader

_OPERATIONS: Final[dict[str, Operation]] = {
    "c": "insert",
    "u": "update",
    "d": "delete",
    "r": "snapshot",
    "t": "truncate",
}
_EPOCH: Final = dt.datetime(1970, 1, 1, tzinfo=dt.UTC)
# Debezium writes these for ``not null`` columns that the log lacks, and for defaults such as ``now()``.
_FILLERS: Final[tuple[object, ...]] = (None, 0, "", [], "{}", "AA==", "00:00:00Z")
_Values: TypeAlias = dict[str, Any]
Identity: TypeAlias = Literal["default", "full"]


class DebeziumEnvelope(JsonCodec):
    """A codec for the events of Debezium in JSON, with or without schema. It encodes as `JsonCodec` does.

    - `columns`: the types in Postgres of columns whose values are ambiguous without a schema, such as ``{"paid_at":
      "timestamp(3)", "total": "numeric(12,2)"}``. All belong to one table.
    - `replica_identity`: the table's setting in Postgres, ``full`` or ``default``. Only ``full`` gives a
      `Change.before`. Without this argument, the codec guesses the setting from each event.

    If an event has no schema and its column is not in `columns`, the codec guesses from the type of the field. A value
    that has two possible readings makes the event a dead letter, whose error names the declaration to add.

    - A number for a ``datetime`` is read as microseconds if that gives a time after September 2001 or before 1963. A
      number from 1e18 to 9e18 is read as nanoseconds.
    - A number for a ``time`` is read as microseconds if it is too large to be the milliseconds of a day.
    - Digits that are also valid Base64, such as ``"1234"``, are read as a number only if an earlier value of the
      column was clearly a number, such as ``"1.5"``.
    - For a ``str``, a word such as ``"milk"`` is text, unless an earlier value of the column was clearly Base64. A
      value that looks like Base64, such as ``"AeJA"``, is text only if an earlier value was clearly text.

    Raises `ValueError` for wrong options.
    """

    _declared = Declared({})
    _identity: Identity | None = None

    def __init__(self, *, columns: Mapping[str, str] | None = None, replica_identity: Identity | None = None) -> None:
        if replica_identity not in (None, "default", "full"):
            raise ValueError(f"replica_identity={replica_identity!r}: 'default' or 'full' is needed")
        self._declared = Declared(columns or {})
        self._identity = replica_identity

    def decoder(self, annotation: Any) -> Callable[[bytes], Any]:
        """See `Codec.decoder`."""
        if annotation is bytes:
            return bytes
        row = RowType(annotation)
        table_of = lru_cache(256)(lambda *place: _Table(row, self._declared, self._identity, *place))

        def decode(body: bytes, key: str | None = None) -> Any:
            try:
                event, schema = _opened(body)
                source = event["source"]
                table = table_of(source.get("schema") or "public", source.get("table") or "", schema)
                return table.change(event, key) if row.in_change else table.new_row(event)
            except (TypeError, LookupError, AttributeError, OverflowError, RecursionError) as error:
                raise ValueError(f"a part of it does not have the form of Debezium: {error!r}") from error

        return KeyedDecoder(decode) if row.in_change else decode


class _Wrapped(msgspec.Struct):
    schema: msgspec.Raw = msgspec.Raw(b"null")
    payload: msgspec.Raw = msgspec.Raw(b"null")


def _opened(body: bytes) -> tuple[_Values, bytes]:
    """Return the event, and the JSON of its schema."""
    try:
        wrapped = msgspec.json.decode(body, type=_Wrapped)
    except msgspec.ValidationError:
        wrapped = _Wrapped()
    event = json_value(bytes(wrapped.payload)) or json_value(body)
    if not isinstance(event, dict) or event.get("op") not in _OPERATIONS or not isinstance(event.get("source"), dict):
        raise ValueError("it is no change of a row in the form of Debezium")
    return event, bytes(wrapped.schema)


def _key_in(key: str | None) -> _Values | None:
    """Return the columns in the key of a message, or None if it has another form."""
    try:
        found = json_value(key or "null")
    except ValueError:
        return None
    if isinstance(found, dict) and found.keys() == {"schema", "payload"}:
        found = found["payload"]
    return found if isinstance(found, dict) else None


class _Table:
    """Reads the events of one table with one schema."""

    def __init__(
        self, row: RowType, declared: Declared, identity: Identity | None, namespace: str, table: str, schema: bytes
    ) -> None:
        self._row = row
        self._declared = declared
        self._identity = identity
        self._place = (namespace, table)
        self._name = table if namespace == "public" else f"{namespace}.{table}"
        parts = (msgspec.json.decode(schema) or {}).get("fields", ())
        fields = [one for part in parts if part.get("field") == "after" for one in part["fields"]]
        self._kinds: dict[str, Kind] = declared.kinds | {one["field"]: kind_in(one) for one in fields}
        for name, kind in declared.kinds.items():
            if kind.name == "timestamptz" and self._kinds[name].name == "timestamp":
                self._kinds[name] = self._kinds[name]._replace(name=kind.name)
            elif kind.name == "hex":  # the schema says only that it is a string
                self._kinds[name] = kind
        self._defaults = {one["field"]: one.get("default") for one in fields}
        self._readers: dict[str, ColumnReader] = {}
        self._checked = False
        self._updates_are_whole: bool | None = None

    def new_row(self, event: _Values) -> Any:
        if event.get("after") is None:
            raise ValueError(f"a {_OPERATIONS[event['op']]} has no new row: take Change[..] in the handler")
        self._check(event["after"])
        return self._built(event["after"])

    def change(self, event: _Values, message_key: str | None) -> Change[Any]:
        source = event["source"]
        before = event.get("before")
        after = event.get("after")
        self._check(after or before)
        key = _key_in(message_key)
        whole = before is not None and self._is_whole(before, key, event["op"] == "u")
        if event["op"] == "u":
            self._updates_are_whole = whole
        old = self._old_row(before) if whole and before else None
        if key is None and before and old is None:
            key = {name: value for name, value in before.items() if not self._is_filler(name, value)}
        return Change(
            operation=_OPERATIONS[event["op"]],
            table=self._name,
            after=None if after is None else self._built(after),
            before=old,
            key={name: self._key_value(name, value) for name, value in (key or {}).items()},
            committed_at=_EPOCH + dt.timedelta(microseconds=source.get("ts_us") or 1000 * (source.get("ts_ms") or 0)),
            lsn=source.get("lsn") or 0,
            xid=source.get("txId") or 0,
        )

    def _check(self, values: _Values | None) -> None:
        if values and not self._checked:
            # An event may be older than the column of a field.
            self._declared.check(*self._place, {*values, *self._row.fields})
            self._checked = True

    def _read(self, name: str, value: object) -> object:
        reader = self._readers.get(name)
        if reader is None:
            reader = ColumnReader(name, self._row.wanted(name) or ANY)
            self._readers[name] = reader
        return reader.read(value, self._kinds.get(name))

    def _key_value(self, name: str, value: object) -> object:
        """Return a value that JSON has, whatever the type of its field."""
        if name in self._kinds or isinstance(value, dict):
            return ColumnReader(name, ANY).read(value, self._kinds.get(name))
        if isinstance(value, str) and dt.datetime in (self._row.wanted(name) or ANY):
            return ColumnReader(name, ANY).read(value, Kind("timestamptz"))
        return msgspec.to_builtins(self._read(name, value))

    def _built(self, values: _Values) -> Any:
        row = self._row
        known = {}
        for name, value in values.items():
            if row.wanted(name) is None:
                continue
            if value not in UNAVAILABLE:
                known[name] = self._read(name, value)
            elif name in row.fields and row.fields[name].required:
                raise ValueError(
                    f"column {name!r} is large and unchanged, so the event lacks it: give the field a default"
                )
        return row.build(known)

    def _old_row(self, before: _Values) -> Any:
        """Return the old row. One that does not fit its type had only its key after all."""
        if self._identity != "full" and not self._updates_are_whole:
            try:
                return self._built(before)
            except Ambiguous:
                raise
            except (ValueError, msgspec.ValidationError):
                return None
        return self._built(before)

    def _is_whole(self, before: _Values, key: Collection[str] | None, update: bool) -> bool:
        """Return whether an old row is real. If the log has only its key, Debezium invents the other values."""
        if self._identity is not None:
            return self._identity == "full"
        # Without the key of the message, the first column most likely is one.
        others = {name: value for name, value in before.items() if name not in (key or list(before)[:1])}
        real = not all(self._is_filler(name, value) for name, value in others.items())
        if update:  # it has an old row only with identity full, or with a key that is stored out of line
            return sum(len(str(before.get(name))) for name in key or ()) < 2000 or real
        if self._updates_are_whole is not None:
            return self._updates_are_whole
        # Without a schema, a default looks like a real value. An empty text or 1970 beside it gives it away.
        return real and (bool(self._defaults) or not any(one == "" or _is_epoch(one) for one in others.values()))

    def _is_filler(self, name: str, value: object) -> bool:
        if isinstance(value, dict):  # a decimal, or a shape
            return value.get("value") in (None, "AA==")
        zeros = isinstance(value, str) and not value.strip("0.-")
        return zeros or value in _FILLERS or _is_epoch(value) or value == self._defaults.get(name)


def _is_epoch(value: object) -> bool:
    return isinstance(value, str) and value.startswith("1970-01-01T00:00:00")
