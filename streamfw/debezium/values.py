"""Turns Debezium's values into those that the log of Postgres gives.

Without a schema or a declaration, the field's type says how to read a value. If that leaves two readings, such as
milliseconds and microseconds, the error names the declaration.
"""

from __future__ import annotations

import datetime as dt
import re
from base64 import b64decode, b64encode
from decimal import Decimal
from typing import Any, Final

import msgspec

from streamfw.codec.row_types import Wanted, decimal_of, json_value, number_value, takes_text

from .columns import Kind

PLACEHOLDER: Final = "__debezium_unavailable_value"
PLACEHOLDER_UUID: Final = "b68a35a7-17ad-35b3-af2a-ae46edb4545a"
_TEXTS: Final = (PLACEHOLDER, b64encode(PLACEHOLDER.encode()).decode(), f'{{"{PLACEHOLDER}":"{PLACEHOLDER}"}}')
UNAVAILABLE: Final = (
    *_TEXTS,
    *([one] for one in _TEXTS),
    [PLACEHOLDER_UUID],
    list(PLACEHOLDER.encode()),
    {PLACEHOLDER: PLACEHOLDER},
)
"""The forms of a large value that an update has not changed."""
INFINITE_DAYS: Final = {"infinity": 2146033979, "-infinity": -2147472691}
_DAY: Final = 86_400_000_000
_SPECIAL: Final = {"NAN": "NaN", "POSITIVE_INFINITY": "Infinity", "NEGATIVE_INFINITY": "-Infinity"}
_NUMBER: Final = re.compile(r"-?\d+(\.\d+)?|NaN|-?Infinity").fullmatch
# Up to 18 bytes, which hold 42 digits.
_DIGIT: Final = "[A-Za-z0-9+/]"
_BASE64: Final = re.compile(
    f"({_DIGIT * 4}){{0,5}}{_DIGIT}([AQgw]==|{_DIGIT}[AEIMQUYcgkosw048]=|{_DIGIT * 3})"
).fullmatch
_WORD: Final = re.compile(r"([A-Z]?[a-z]+|[A-Z]+)\d*|[0-9a-f]+|\+\d+|[^+=]{8,}").fullmatch
_HEX: Final = re.compile("(?:[0-9a-f]{2}){8,}").fullmatch
_INTERVAL: Final = re.compile(r"P(-?\d+)Y(-?\d+)M(-?\d+)DT(-?\d+)H(-?\d+)M(-?[\d.]+)S").fullmatch
_UNITS: Final = (365 * 86_400, 30 * 86_400, 86_400, 3600, 60, 1)  # their seconds, as for `Wal`
_TIMES: Final = {
    "date": dt.date,
    "time": dt.time,
    "interval": dt.timedelta,
    "timestamp": dt.datetime,
    "timestamptz": dt.datetime,
}


def decimal_text(encoded: str, scale: int) -> str:
    """Return a decimal from Base64 with its digits as an integer. Raises `ValueError`."""
    if len(encoded) > 82_000 or not -2048 < scale < 16_384:  # the conversion takes quadratic time
        raise ValueError("the number is beyond the range of Postgres")
    sign, digits, _ = Decimal(int.from_bytes(b64decode(encoded, validate=True), signed=True)).as_tuple()
    return f"{Decimal((sign, digits, -scale)):f}"


def _with_scale(value: float | Decimal, scale: int) -> str:
    """Return a number with at least so many decimal places."""
    whole, _, fraction = f"{decimal_of(str(value)):f}".partition(".")
    return f"{whole}.{fraction.ljust(scale, '0')}".rstrip(".")


class Ambiguous(ValueError):
    """A value has several readings."""


class ColumnReader:
    """Reads one column for a field with the `wanted` classes."""

    def __init__(self, name: str, wanted: Wanted) -> None:
        self._name = name
        self._wanted = wanted
        self._base64: bool | None = None  # None until a value has shown it

    def read(self, value: Any, kind: Kind | None) -> Any:
        """Return a value for `RowType.build`. Raises `ValueError`."""
        try:
            return self._value(value, kind, self._wanted)
        except Ambiguous:
            raise
        except (ValueError, msgspec.ValidationError, ArithmeticError) as error:
            raise ValueError(f"column {self._name!r}: {error}") from error

    def _value(self, value: Any, kind: Kind | None, wanted: Wanted) -> Any:
        if isinstance(value, str):
            return self._text(value, kind, wanted)
        if isinstance(value, int | float | Decimal) and kind is not None and kind.name == "numeric" and wanted:
            return number_value(_with_scale(value, kind.digits or 0), wanted)  # Connect's decimal.format=NUMERIC
        if isinstance(value, Decimal):  # a float would round it
            return number_value(_with_scale(value, 0), wanted) if wanted else value
        if type(value) is int and int not in wanted and float not in wanted:
            kind = kind if kind is not None and kind.name in _TIMES else self._kind_of(value, wanted)
            return value if kind is None else _time(value, kind, wanted)
        if isinstance(value, list):
            return [self._value(one, kind, wanted - {list}) for one in value]
        if isinstance(value, dict) and dict not in wanted:
            if value.keys() == {"scale", "value"}:
                return number_value(decimal_text(value["value"], value["scale"]), wanted)
            if value.keys() >= {"x", "y", "wkb"} and (wanted or kind):
                return f"({','.join(str(value[axis]).removesuffix('.0') for axis in 'xy')})"
        return str(int(value)) if isinstance(value, bool) and wanted == {str} else value  # bit(1)

    def _text(self, value: str, kind: Kind | None, wanted: Wanted) -> Any:
        name, digits = kind or ("", None)
        if name == "json" or ((dict in wanted or list in wanted) and not takes_text(wanted)):
            return json_value(value, wanted)
        if bytes in wanted:
            if name not in ("hex", "bytea") and _HEX(value):
                raise self._ambiguous("it looks like binary.handling.mode=hex", "hex", "bytea")
            return bytes.fromhex(value) if name == "hex" else b64decode(value.replace("-", "+").replace("_", "/"))
        if name in ("date", "time", "timestamp") or wanted == {dt.date}:  # time.precision.mode=isostring
            return value.removesuffix("Z")
        if (name == "interval" or dt.timedelta in wanted) and (parts := _INTERVAL(value)):
            seconds = sum(Decimal(part) * unit for part, unit in zip(parts.groups(), _UNITS, strict=True))
            return _time(int(seconds * 10**6), Kind("interval"), wanted)
        if name == "bit":
            return f"{int.from_bytes(b64decode(value), 'little'):0{digits}b}"
        if name == "timestamptz" and "0001" <= value[:4] <= "9999":
            return dt.datetime.fromisoformat(value).isoformat()
        if name == "numeric" or (str not in wanted and not wanted.isdisjoint((Decimal, int, float))):
            return number_value(self._number(_SPECIAL.get(value, value), kind), wanted)
        if kind is None and str in wanted and self._base64 is not False and value:
            if not _BASE64(value):
                self._base64 = False
            elif self._base64 or not _WORD(value):
                self._base64 = True
                raise self._ambiguous("it may be a number in Base64", "numeric(12,2)", "text")
        return value

    def _number(self, value: str, kind: Kind | None) -> str:
        encoded = len(value) % 4 == 0 and "." not in value and "-" not in value and value != "Infinity"
        if encoded and kind is not None and kind.name == "numeric" and kind.digits is not None:
            return decimal_text(value, kind.digits)
        if encoded and (self._base64 or not _NUMBER(value)):
            self._base64 = True
            why = "its scale is only in the schema; set decimal.handling.mode=string in Debezium, or else"
            raise self._ambiguous(why, "numeric(12,2)", "money")
        if encoded and kind is None and self._base64 is None:
            why = f"{value!r:.40} may be Base64, or the digits of decimal.handling.mode=string (then omit the scale)"
            raise self._ambiguous(why, "numeric(12,2)", "numeric")
        if value[-1:].isdigit():  # NaN and infinity are words in every mode
            self._base64 = False
        return value

    def _kind_of(self, value: int, wanted: Wanted) -> Kind | None:
        """Return the only type that gives this number to this field."""
        if dt.datetime in wanted:
            # As milliseconds, these would be after the year 33,000, or before the first day that Postgres has.
            if not value or not -211 * 10**12 < value < 10**15:
                return Kind("timestamp", 9 if 10**18 <= value < 9 * 10**18 else 6)
            raise self._ambiguous(f"{value} may be milliseconds or microseconds", "timestamp(3)", "timestamp(6)")
        if dt.time in wanted:
            if not value or _DAY // 1000 < value <= _DAY:
                return Kind("time", 6)
            raise self._ambiguous(f"the unit of {value} is unknown", "time(3)", "time(6)")
        if wanted == {str}:
            raise self._ambiguous(f"{value} is no text", "timestamp(6)", "date")
        return Kind("date") if dt.date in wanted else Kind("interval") if dt.timedelta in wanted else None

    def _ambiguous(self, why: str, one: str, other: str) -> Ambiguous:
        return Ambiguous(
            f"column {self._name!r}: {why}: declare its type in Postgres, such as "
            f"DebeziumEnvelope(columns={{{self._name!r}: {one!r}}}) or {other!r}, or set schemas.enable=true"
        )


def _time(value: int, kind: Kind, wanted: Wanted) -> object:
    text = _time_text(value, kind)
    python = _TIMES[kind.name]
    return msgspec.convert(text, python) if python in wanted and str not in wanted else text


def _time_text(value: int, kind: Kind) -> str:
    if abs(value) >= 9223372036825200000 or (kind.name == "date" and value in INFINITE_DAYS.values()):
        return "infinity" if value > 0 else "-infinity"
    if kind.name == "interval":
        return str(msgspec.to_builtins(dt.timedelta(microseconds=value)))
    days, rest = (value, 0) if kind.name == "date" else divmod(value * 10**6 // 10 ** (kind.digits or 6), _DAY)
    cycles, within = divmod(days, 146_097)  # the calendar repeats after 400 years
    moment = dt.datetime(1970, 1, 1) + dt.timedelta(within, microseconds=rest)
    year = moment.year + 400 * cycles
    if kind.name.startswith("timestamp") and 1 <= year <= 9999:
        return moment.replace(year, tzinfo=dt.UTC if kind.name == "timestamptz" else None).isoformat()
    clock = f"{moment:%H:%M:%S.%f}".rstrip("0").rstrip(".")
    if kind.name == "time":
        if days and (days, rest) != (1, 0):
            raise ValueError(f"{value} is no time({kind.digits}): correct its type in columns=")
        return "24:00:00" if days else clock
    return f"{max(year, 1 - year):04}-{moment:%m-%d}{'' if kind.name == 'date' else f' {clock}'}{' BC' * (year < 1)}"
