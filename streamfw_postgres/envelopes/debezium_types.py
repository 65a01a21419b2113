"""The schema and the JSON that Debezium 3.7 gives to each type, as recorded from it (``tests/debezium``)."""

from __future__ import annotations

import datetime as dt
import logging
import re
import struct
from base64 import b64encode
from collections.abc import Mapping
from decimal import Decimal
from functools import cache, partial
from typing import Final, Literal, NamedTuple, TypeAlias

import msgspec

from streamfw.debezium.values import INFINITE_DAYS, PLACEHOLDER, PLACEHOLDER_UUID
from streamfw_postgres.wal.values import (
    Writer,
    amount,
    array_json,
    base64_of,
    float_json,
    hstore,
    microseconds_of,
    text_json,
)

from .catalog import SqlType

log = logging.getLogger("streamfw.postgres")
Decimals: TypeAlias = Literal["precise", "string", "double"]
Schema: TypeAlias = dict[str, object]
_encode: Final = msgspec.json.encode
_DAY: Final = 86_400_000_000
_LONGEST: Final = 2**63 - 1
_EPOCH: Final = dt.datetime(1970, 1, 1)
_MICROSECOND: Final = dt.timedelta(microseconds=1)


class ConnectType(NamedTuple):
    """A type in Kafka Connect.

    - `zero`: the JSON of a ``not null`` column in an old row that has only its key.
    - `unchanged`: the JSON of a large value that the log lacks.
    - `computed`: the server's text that stands for a default such as ``now()``. None: the schema has no defaults.
    """

    schema: Schema
    write: Writer
    zero: bytes = b'""'
    unchanged: bytes = b"null"
    computed: bytes | None = None


def schema(kind: str, optional: bool = False, **parts: object) -> Schema:
    """Return a schema. Its order is that of Connect, because the bytes of a key decide its partition."""
    return {"type": kind, **parts, "optional": optional}


def struct_of(**fields: Schema) -> Schema:
    """Return the schema of a struct."""
    return schema("struct", fields=[{**one, "field": name} for name, one in fields.items()])


def named(kind: str | Schema, name: str, **more: object) -> Schema:
    """Return the schema of one of Debezium's logical types."""
    return {**(schema(kind) if isinstance(kind, str) else kind), "name": f"io.debezium.{name}", "version": 1, **more}


# -- dates and times


def _days(raw: bytes) -> int:
    """Return the days since 1970 of any year. The calendar repeats after 400 years."""
    year, month, day = map(int, raw.partition(b" ")[0].split(b"-"))
    cycles, year = divmod(1 - year if raw.endswith(b"BC") else year, 400)
    return dt.date(year + 400, month, day).toordinal() + (cycles - 1) * 146_097 - 719_163


def _clock(raw: bytes) -> int:
    return (int(raw[:2]) * 60 + int(raw[3:5])) * 60_000_000 + round(float(raw[6:]) * 10**6)


def _date(raw: bytes) -> bytes:
    return b"%d" % (INFINITE_DAYS[raw.decode()] if raw.endswith(b"y") else _days(raw))


def _long(value: int) -> bytes:
    return b"%d" % max(-_LONGEST - 1, min(_LONGEST, value))


def _timestamp(unit: int, raw: bytes) -> bytes:
    try:
        return b"%d" % ((dt.datetime.fromisoformat(raw.decode()) - _EPOCH) // _MICROSECOND // unit)
    except ValueError:
        if raw == b"infinity":
            return _long(_LONGEST if unit == 1 else 9223372036825200000)
        if raw == b"-infinity":
            return _long(-_LONGEST - 1 if unit == 1 else -9223372036832400000)
        return _long((_days(raw) * _DAY + _clock(raw.split()[1])) // unit)


def _zoned_timestamp(digits: int, raw: bytes) -> bytes:
    if raw.endswith(b"y"):
        return b'"%b"' % raw
    day, time, *era = raw.split()
    if era or len(day) > 10:
        year = 1 - int(day[:-6]) if era else int(day[:-6])
        day = (b"%+05d" % year if year else b"0000") + day[-6:]
    return b'"%bT%b%bZ"' % (day, time[:8], b"." + time[9:-3].ljust(digits, b"0") if digits else b"")


def _zoned_time(raw: bytes) -> bytes:
    clock, sign, zone = re.split(b"([+-])", raw)
    time = _clock(clock) - int(sign + b"1") * _clock((zone + b":00:00")[:8])
    if raw == b"24:00:00+00":
        return b'"24:00:00Z"'
    return b'"%bZ"' % f"{_EPOCH + time * _MICROSECOND:%H:%M:%S.%f}".rstrip("0").rstrip(".").encode()


def _interval(raw: bytes) -> bytes:
    if raw.endswith(b"y"):
        return _long(_LONGEST if raw == b"infinity" else -_LONGEST - 1)
    return _long(microseconds_of(raw, 365.25, 365.25 / 12))  # average months


# -- numbers

_SPECIAL: Final = {b"NaN": b'"NAN"', b"Infinity": b'"POSITIVE_INFINITY"', b"-Infinity": b'"NEGATIVE_INFINITY"'}
_VARIABLE: Final = named(
    struct_of(scale=schema("int32"), value=schema("bytes")), "data.VariableScaleDecimal", doc="Variable scaled decimal"
)


@cache
def _no_decimal(raw: bytes) -> bytes:
    log.warning('a numeric %s is sent as null, as by Debezium; decimals = "string" keeps it', raw.decode())
    return b"null"


def _precise(scale: int | None, raw: bytes) -> bytes:
    if raw in _SPECIAL:
        return _no_decimal(raw)
    whole, _, fraction = raw.partition(b".")
    fraction = fraction.rstrip(b"0") if scale is None else fraction.ljust(scale, b"0")[:scale]
    digits = whole + fraction
    number = int(digits) if len(digits) < 600 else int(Decimal(digits.decode()))  # `int` limits the length of texts
    text = b64encode(number.to_bytes((~number if number < 0 else number).bit_length() // 8 + 1, signed=True))
    return b'{"scale":%d,"value":"%b"}' % (len(fraction), text) if scale is None else b'"%b"' % text


def _decimal_text(scale: int | None, raw: bytes) -> bytes:
    whole, _, fraction = raw.partition(b".")
    return _SPECIAL.get(raw) or b'"%b"' % (whole + b"." + fraction.ljust(scale, b"0") if scale else raw)


def _double(raw: bytes) -> bytes:
    return float_json(repr(float(raw)).replace("inf", "Infinity").replace("nan", "NaN").encode())


def _decimal(decimals: Decimals, scale: int | None, precision: int | None = None) -> ConnectType:
    write: Writer = partial(_precise, scale)
    if decimals == "double":
        form = schema("double")
        write = _double
    elif decimals == "string":
        form = schema("string")
        write = partial(_decimal_text, scale)
    elif scale is None:
        return ConnectType(_VARIABLE, write, write(b"0"))
    else:
        parameters = {"scale": str(scale)} | ({"connect.decimal.precision": str(precision)} if precision else {})
        form = schema("bytes") | {
            "name": "org.apache.kafka.connect.data.Decimal",
            "version": 1,
            "parameters": parameters,
        }
    return ConnectType(form, write, write(b"0"), computed=b"0")


def _bits(raw: bytes) -> bytes:
    number = int(raw or b"0", 2)
    return _encode(number.to_bytes((number.bit_length() + 7) // 8, "little"))


# -- geometry, in the well-known binary format of the OGC, and vectors


def _numbers(raw: bytes) -> list[bytes]:
    return re.findall(rb"[-+.\w]+", raw)


def _point(raw: bytes) -> bytes:
    x, y, *_ = _numbers(raw)
    binary = struct.pack("<BI2d", 1, 1, float(x), float(y))
    return b'{"x":%b,"y":%b,"wkb":%b,"srid":null}' % (float_json(x), float_json(y), _encode(binary))


def _circle(raw: bytes) -> bytes:
    return b'{"center":%b,"radius":%b}' % (_point(raw), float_json(_numbers(raw)[2]))


def _line(raw: bytes) -> bytes:
    return b'{"a":%b,"b":%b,"c":%b}' % tuple(map(float_json, _numbers(raw)))


def _shape(kind: str, raw: bytes) -> bytes:
    numbers = [float(one) for one in _numbers(raw)]
    extensions = {"type": kind}
    if kind == "box":
        numbers = [numbers[place] for place in (0, 1, 0, 3, 2, 3, 2, 1, 0, 1)]
    elif kind == "polygon" and numbers[:2] != numbers[-2:]:
        numbers += numbers[:2]
    elif kind == "path" and raw[:1] in b"([":
        extensions["closed"] = "true" if raw.startswith(b"(") else "false"
    head = struct.pack("<BII", 1, 3, 1) if kind in ("box", "polygon") else struct.pack("<BI", 1, 2)
    binary = head + struct.pack(f"<I{len(numbers)}d", len(numbers) // 2, *numbers)
    return _encode({"wkb": binary, "srid": None, "extensions": extensions})


def _postgis(raw: bytes) -> bytes:
    binary = bytes.fromhex(raw.decode())
    kind, srid = struct.unpack_from("<II" if binary[0] else ">II", binary, 1)
    return _encode({"wkb": binary, "srid": srid if kind & 0x2000_0000 else None, "extensions": None})


def _vector(raw: bytes) -> bytes:
    return b"[%b]" % b",".join(map(float_json, _numbers(raw)))


def _sparse_vector(raw: bytes) -> bytes:
    *parts, size = _numbers(raw)
    pairs = [(int(place), float(value)) for place, value in zip(parts[::2], parts[1::2], strict=True)]
    return _encode({"dimensions": int(size), "vector": pairs})


def _geometry(form: Schema, write: Writer, zero: bytes) -> ConnectType:
    return ConnectType(form | {"optional": True}, write, write(zero))


def _string(name: str, computed: bytes | None = None, **more: object) -> ConnectType:
    return STRING._replace(schema=named("string", name, **more), computed=computed)


STRING: Final = ConnectType(schema("string"), text_json, unchanged=_encode(PLACEHOLDER))
_DOUBLE = schema("double")
_SRID = schema("int32", True)
_POINT: Final = named(
    struct_of(x=_DOUBLE, y=_DOUBLE, wkb=schema("bytes", True), srid=_SRID),
    "data.geometry.Point",
    doc="Geometry (POINT)",
)
_WKB: Final = struct_of(
    wkb=schema("bytes"), srid=_SRID, extensions=schema("map", True, keys=STRING.schema, values=STRING.schema)
)
_SHAPE: Final = named(_WKB, "data.geometry.Geometry", version=2, doc="Geometry")
_SPARSE: Final = struct_of(dimensions=schema("int16"), vector=schema("map", keys=schema("int16"), values=_DOUBLE))
_TEXTS: Final = (
    "char name citext isbn inet cidr macaddr macaddr8 int4range int8range numrange daterange tsrange tstzrange"
)
_FIXED: Final = {
    **dict.fromkeys(_TEXTS.split(), STRING),
    **dict.fromkeys(("text", "varchar", "bpchar"), STRING._replace(computed=b"")),
    **dict.fromkeys(("json", "jsonb"), _string("data.Json", b"{}")),
    **{f"int{size}": ConnectType(schema(f"int{8 * size}"), bytes, b"0", computed=b"0") for size in (2, 4, 8)},
    **{
        kind: _geometry(_SHAPE, partial(_shape, kind), zero)
        for kind, zero in {"box": b"0,0,1,1", "lseg": b"0,0,1,0", "path": b"0,0,1,0", "polygon": b"0,0,1,0,0,1"}.items()
    },
    "oid": ConnectType(schema("int64"), bytes, b"0"),
    "bool": ConnectType(
        schema("boolean"), lambda raw: b"true" if raw in (b"t", b"1", b"true") else b"false", b"false", computed=b"f"
    ),
    "float4": ConnectType(schema("float"), float_json, b"0.0", computed=b"0"),
    "float8": ConnectType(_DOUBLE, float_json, b"0.0", computed=b"0"),
    "bytea": ConnectType(schema("bytes"), lambda raw: _encode(base64_of(raw)), unchanged=_encode(PLACEHOLDER.encode())),
    "date": ConnectType(named("int32", "time.Date"), _date, b"0", computed=b"1970-01-01"),
    "timetz": ConnectType(named("string", "time.ZonedTime"), _zoned_time, b'"00:00:00Z"'),
    "interval": ConnectType(named("int64", "time.MicroDuration"), _interval, b"0", computed=b"PT0S"),
    "uuid": _string("data.Uuid", b"00000000-0000-0000-0000-000000000000"),
    "xml": _string("data.Xml", b""),
    "ltree": _string("data.Ltree"),
    "tsvector": _string("data.Tsvector"),
    "hstore": ConnectType(
        named("string", "data.Json"),
        lambda raw: text_json(_encode(hstore(raw))),
        b'"{}"',
        text_json(_encode({PLACEHOLDER: PLACEHOLDER})),
    ),
    "point": ConnectType(_POINT, _point, _point(b"0,0")),
    "circle": _geometry(
        named(struct_of(center=_POINT, radius=_DOUBLE), "data.geometry.Circle", doc="Geometry (CIRCLE)"),
        _circle,
        b"0,0,0",
    ),
    "line": _geometry(
        named(struct_of(a=_DOUBLE, b=_DOUBLE, c=_DOUBLE), "data.geometry.Line", doc="Geometry (LINE)"), _line, b"0,1,0"
    ),
    "geometry": _geometry(_SHAPE, _postgis, b"010700000000000000"),
    "geography": _geometry(named(_WKB, "data.geometry.Geography", doc="Geography"), _postgis, b"010700000000000000"),
    "vector": ConnectType(named(schema("array", items=_DOUBLE), "data.DoubleVector"), _vector, b"[]"),
    "halfvec": ConnectType(named(schema("array", items=schema("float")), "data.FloatVector"), _vector, b"[]"),
    "sparsevec": ConnectType(
        named(_SPARSE, "data.SparseDoubleVector", doc="Sparse double vector"), _sparse_vector, _sparse_vector(b"0")
    ),
}
_NO_ARRAYS: Final = ("money", "interval", "point", "name", "bit", "varbit")


def connect_type(types: Mapping[int, SqlType], oid: int, modifier: int, decimals: Decimals) -> ConnectType | None:
    """Return the type of a column, or None if Debezium does not know it."""
    sql = types.get(oid, SqlType("text"))  # it may have been dropped since the change
    if sql.base:
        base = connect_type(types, sql.base, sql.modifier, decimals)
        return base and base._replace(computed=None)
    if sql.element:
        element = types[sql.element]
        inner = connect_type(types, sql.element, modifier, decimals)
        return None if inner is None or element.base or element.name in _NO_ARRAYS else _array(element, inner)
    if sql.labels is not None:
        return _string("data.Enum", b"", parameters={"allowed": sql.labels})
    return None if sql.composite else _scalar(sql.name, modifier, decimals)


def _array(sql: SqlType, element: ConnectType) -> ConnectType:
    unchanged = b"null" if element.unchanged == b"null" or sql.labels else b"[%b]" % element.unchanged
    if sql.name in ("int4", "int8", "date", "uuid"):
        unchanged = _encode([PLACEHOLDER_UUID] if sql.name == "uuid" else list(PLACEHOLDER.encode()))
    items = element.schema | {"optional": sql.labels is None and "vec" not in sql.name}
    return ConnectType(
        schema("array", items=items), array_json(element.write, ";" if sql.name == "box" else ","), b"[]", unchanged
    )


def _scalar(name: str, modifier: int, decimals: Decimals) -> ConnectType | None:
    unit, micro = (1000, "") if 0 <= modifier <= 3 else (1, "Micro")
    if name == "timestamp":
        return ConnectType(
            named("int64", f"time.{micro}Timestamp"), partial(_timestamp, unit), b"0", computed=b"1970-01-01"
        )
    if name == "time":
        form = named("int64" if micro else "int32", f"time.{micro}Time")
        return ConnectType(form, lambda raw: b"%d" % (_clock(raw) // unit), b"0", computed=b"00:00:00")
    if name == "timestamptz":
        form = named("string", "time.ZonedTimestamp")
        write = partial(_zoned_timestamp, 6 if modifier < 0 else modifier)
        return ConnectType(form, write, b'"1970-01-01T00:00:00Z"', computed=b"1970-01-01 00:00:00+00")
    if name == "numeric":  # Debezium reads a negative scale as a large one
        return _decimal(decimals, None) if modifier < 0 else _decimal(decimals, (modifier - 4) & 0xFFFF, modifier >> 16)
    if name == "money":
        number = _decimal(decimals, 2)
        return number._replace(write=lambda raw: number.write(str(amount(raw)).encode()), computed=None)
    if name in ("bit", "varbit"):
        form = named("bytes", "data.Bits", parameters={"length": str(modifier % 2**31)})
        return _FIXED["bool"] if modifier == 1 else ConnectType(form, _bits, computed=b"0")
    return _FIXED.get(name)


_CONSTANT: Final = re.compile(r"""\(*(?:'((?:[^']|'')*)'|([\d.]+|true|false))(?:\)*::[\w ."]+(?:\([\d,]+\))?[\w ]*)*""")
_CALL: Final = re.compile(r"\(*[\w.]+\(|CURRENT_|LOCALTIME")


def default_of(kind: ConnectType, sql: str | None) -> bytes | None:
    """Return the JSON of a column's default in the schema. Debezium reads constants, and evaluates nothing."""
    if sql is None or kind.computed is None:
        return None
    if constant := _CONSTANT.fullmatch(sql):
        try:
            default = kind.write((constant[2] or constant[1].replace("''", "'")).encode())
            value = msgspec.json.decode(default)
        except (ValueError, msgspec.DecodeError):  # a constant of another type, which the server casts
            return None
        return None if value is None or (kind.write is bytes and type(value) is not int) else default
    return kind.write(kind.computed) if _CALL.match(sql) else None
