"""Encodes and decodes field tables of AMQP 0-9-1, in RabbitMQ's dialect.

Type letters: https://www.rabbitmq.com/amqp-0-9-1-errata.html, section 3. Decoding gives the same values as pamqp (the
library under aiormq), so both transports agree. Encoding differs where pamqp would lose something. Floats have 64 bits,
not 32. Names keep their order, and names of more than 255 bytes are an error instead of being cut at 128. `bytes` are
allowed.

The server does not check names, times and nesting. Decoding changes a field that Python cannot represent, so that it
costs no other: see `escaped`, `RawTime` and `_DEEPEST`.

Decimals are rounded to the precision of Python's `decimal` context, which needs 10 digits to keep them exact.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Callable, Mapping
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any, Final

SEQUENCE_HEADER: Final = "x-streamfw-seq"

# Fixed-size types: their format and size.
_FIXED: Final = {
    ord(letter): (struct.Struct(">" + code).unpack_from, struct.calcsize(">" + code))
    for letter, code in {
        "b": "b", "B": "B", "s": "h", "u": "H", "I": "i", "i": "I", "l": "q", "L": "q", "f": "f", "d": "d",
    }.items()
}  # fmt: skip
_LENGTH: Final = struct.Struct(">I")
_DECIMAL: Final = struct.Struct(">BI")
_SECONDS: Final = struct.Struct(">q")
_DOUBLE: Final = struct.Struct(">d")
# Integers get the smallest type that holds them, as in pamqp.
_INTEGERS: Final = (
    (-(2**7), 2**7 - 1, b"b", struct.Struct(">b")),
    (-(2**15), 2**15 - 1, b"s", struct.Struct(">h")),
    (0, 2**16 - 1, b"u", struct.Struct(">H")),
    (-(2**31), 2**31 - 1, b"I", struct.Struct(">i")),
    (0, 2**32 - 1, b"i", struct.Struct(">I")),
    (-(2**63), 2**63 - 1, b"l", struct.Struct(">q")),
)
_BROKEN: Final = (IndexError, struct.error, ValueError)
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_YEAR_2106: Final = 2**32
_YEAR_10000: Final = 253_402_300_800
_DEEPEST: Final = 32  # lists and tables below this level stay encoded, as a byte array


class RawTime(int):
    """A timestamp that is neither seconds nor milliseconds. It is read as its number, and written as a timestamp."""


def escaped(raw: bytes) -> str:
    """Return a short string that is not UTF-8 as text with escapes (``\\xff``), which fits a short string again."""
    text = raw.decode(errors="backslashreplace").encode()
    if len(text) > 255:
        text = text[:223] + hashlib.sha256(raw).hexdigest()[:32].encode()
    return text.decode(errors="ignore")


def short_string(text: str) -> bytes:
    """Return a short string with its length. Raises `ValueError` beyond 255 bytes of UTF-8."""
    data = text.encode()
    if len(data) > 255:
        raise ValueError(f"{text[:40]!r}... is {len(data)} bytes long; AMQP has at most 255 for such text")
    return bytes((len(data),)) + data


_ENTRY: Final = short_string(SEQUENCE_HEADER) + b"l"
ENTRY_SIZE: Final = len(_ENTRY) + 8
sequence_entry: Final = _ENTRY
"""The entry of `SEQUENCE_HEADER` up to its value. The value always has 8 bytes, so tables can be prepared."""


def sequence(table: bytes) -> int | None:
    """Return the value of `SEQUENCE_HEADER` in an encoded table, or None if it is missing or the table is malformed."""
    if table[-ENTRY_SIZE:-8] == _ENTRY:  # the place where we write it
        return int.from_bytes(table[-8:], "big", signed=True)
    try:
        value = _table(table, 0, len(table)).get(SEQUENCE_HEADER)
    except _BROKEN:
        return None
    return value if type(value) is int else None


def without_sequence(table: bytes) -> bytes:
    """Return an encoded table without `SEQUENCE_HEADER`. The rest stays byte for byte, if that header is where we write
    it."""
    if table[-ENTRY_SIZE:-8] == _ENTRY:
        table = table[:-ENTRY_SIZE]
    if _ENTRY in table:
        return encode_table(decode_table(table))
    return table


def decode_table(table: bytes) -> dict[str, Any]:
    """Decode a table without its length and without `SEQUENCE_HEADER`. Raises `ValueError` if it is malformed."""
    try:
        decoded = _table(table, 0, len(table))
    except _BROKEN as error:
        raise ValueError(f"malformed header table ({error}): {table[:60]!r}") from None
    decoded.pop(SEQUENCE_HEADER, None)
    return decoded


def _table(data: bytes, at: int, end: int, depth: int = 0) -> dict[str, Any]:
    decoded: dict[str, Any] = {}
    while at < end:
        start = at + 1
        at = _within(start + data[at], end)
        try:
            name = data[start:at].decode()
        except UnicodeDecodeError:
            name = escaped(data[start:at])
        decoded[name], at = _value(data, at, end, depth)
    return decoded


def _value(data: bytes, at: int, end: int, depth: int) -> tuple[Any, int]:
    """Return the value at `at`, which starts with its type, and where the next one starts."""
    letter = data[_within(at + 1, end) - 1]
    at += 1
    if letter == 0x53:  # "S", long string, is by far the most frequent
        start = at + 4
        at = _within(start + _LENGTH.unpack_from(data, at)[0], end)
        raw = data[start:at]
        try:
            return raw.decode(), at
        except UnicodeDecodeError:
            return raw, at
    fixed = _FIXED.get(letter)
    if fixed is not None:
        unpack, size = fixed
        _within(at + size, end)
        return unpack(data, at)[0], at + size
    if letter in b"AF":
        if depth == _DEEPEST:
            return _bytes(data, at, end)
        last = _within(at + 4 + _LENGTH.unpack_from(data, at)[0], end)
        read = _array if letter == ord("A") else _table
        return read(data, at + 4, last, depth + 1), last
    other = _OTHERS.get(letter)
    if other is None:
        raise ValueError(f"unknown type {bytes((letter,))!r}")
    return other(data, at, end)


def _within(at: int, end: int) -> int:
    if at > end:
        raise ValueError("it ends early")
    return at


def _boolean(data: bytes, at: int, end: int) -> tuple[bool, int]:
    return data[_within(at + 1, end) - 1] != 0, at + 1


def _void(data: bytes, at: int, end: int) -> tuple[None, int]:
    return None, at


def _decimal(data: bytes, at: int, end: int) -> tuple[Decimal, int]:
    _within(at + 5, end)
    scale, number = _DECIMAL.unpack_from(data, at)
    return Decimal(number) * (Decimal(10) ** -scale), at + 5


def _time(data: bytes, at: int, end: int) -> tuple[datetime | RawTime, int]:
    _within(at + 8, end)
    (value,) = _SECONDS.unpack_from(data, at)
    if -_YEAR_2106 < value < 1000 * _YEAR_10000:
        return _EPOCH + timedelta(seconds=seconds(value)), at + 8
    return RawTime(value), at + 8


def seconds(value: int) -> float:
    """Decode a timestamp in seconds. Values beyond 2106 count as milliseconds, as in pamqp, because some clients write
    those. If that is beyond the calendar, they count as microseconds or nanoseconds."""
    if abs(value) < _YEAR_2106:
        return value
    scaled = value / 1000.0
    while not -_YEAR_2106 < scaled < _YEAR_10000:
        scaled /= 1000.0
    return scaled


def _bytes(data: bytes, at: int, end: int) -> tuple[bytearray, int]:
    start = at + 4
    at = _within(start + _LENGTH.unpack_from(data, at)[0], end)
    return bytearray(data[start:at]), at


def _array(data: bytes, at: int, end: int, depth: int) -> list[Any]:
    values = []
    while at < end:
        value, at = _value(data, at, end, depth)
        values.append(value)
    return values


_OTHERS: Final[dict[int, Callable[[bytes, int, int], tuple[Any, int]]]] = {
    ord("t"): _boolean,
    ord("V"): _void,
    0: _void,  # not specified, but in use
    ord("D"): _decimal,
    ord("T"): _time,
    ord("x"): _bytes,
}


def encode_table(table: Mapping[str, Any]) -> bytes:
    """Encode a table without its length. Raises `TypeError` or `ValueError`, which names the entry, if AMQP cannot hold
    it."""
    parts: list[bytes] = []
    for name, value in table.items():
        try:
            parts += (short_string(name), _encoded(value))
        except (TypeError, ValueError, struct.error, OverflowError, RecursionError) as error:
            kind = TypeError if isinstance(error, TypeError) else ValueError
            raise kind(f"header or argument {name!r}: {error}") from None
    return b"".join(parts)


def _encoded(value: Any) -> bytes:
    """Encode a value with its type."""
    kind = type(value)
    if kind is str:
        return _long(b"S", value.encode())
    if kind is bytes:
        return _long(b"S", value)  # a long string may hold any bytes
    if value is None:
        return b"V"
    if kind is bool:
        return b"t\1" if value else b"t\0"
    if isinstance(value, int):
        return b"T" + _SECONDS.pack(value) if kind is RawTime else _integer(value)
    if isinstance(value, float):
        return b"d" + _DOUBLE.pack(value)
    if isinstance(value, datetime):
        aware = value if value.utcoffset() is not None else value.replace(tzinfo=UTC)
        return b"T" + _SECONDS.pack(int(aware.timestamp()))
    return _encoded_rare(value)


def _encoded_rare(value: Any) -> bytes:
    if isinstance(value, dict):
        return _long(b"F", encode_table(value))
    if isinstance(value, list):
        return _long(b"A", b"".join([_encoded(item) for item in value]))
    if isinstance(value, Decimal):
        return _encoded_decimal(value)
    if isinstance(value, bytearray):
        return _long(b"x", value)
    if isinstance(value, str):  # a subclass
        return _long(b"S", value.encode())
    raise TypeError(f"AMQP has no type for {type(value).__name__}")


def _long(letter: bytes, data: bytes | bytearray) -> bytes:
    return letter + _LENGTH.pack(len(data)) + data


def _integer(value: int) -> bytes:
    for least, most, letter, form in _INTEGERS:
        if least <= value <= most:
            return letter + form.pack(value)
    raise ValueError(f"{value} is beyond 64 bits")


def _encoded_decimal(value: Decimal) -> bytes:
    exponent = value.as_tuple().exponent
    if not isinstance(exponent, int):
        raise ValueError(f"{value} is no number")
    scale = max(0, -exponent)
    number = int(value.scaleb(scale))
    # The number is unsigned in the specification and in RabbitMQ.
    if scale > 255 or not 0 <= number < 2**32 or (number == 0 and value != 0):
        raise ValueError(f"{value} is beyond AMQP's decimal: 32 bits without a sign, and a scale up to 255")
    return b"D" + _DECIMAL.pack(scale, number)
