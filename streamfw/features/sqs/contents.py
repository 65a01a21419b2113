"""Bodies and attributes of messages: validation, digests, and their form in the log.

An attribute is a header of the same name. Everything else that SQS knows of a message is in one further header, whose
name is forbidden for attributes. A plain message has no headers.
"""

from __future__ import annotations

import re
from base64 import b64encode
from collections.abc import Collection, Mapping
from decimal import Decimal
from hashlib import md5
from typing import Final

import msgspec

from streamfw.contracts.logs import ONLY_FOR
from streamfw.errors import ArgumentError
from streamfw.message import NO_HEADERS, Headers, Message

from .errors import SqsError, invalid, missing
from .shapes import Value

EXTRAS: Final = "AWS.SQS"
ENCODING: Final = "streamfw-body-encoding"
TRACE: Final = "AWSTraceHeader"

_forbidden: Final = re.compile("[\0-\x08\x0b\x0c\x0e-\x1f\ud800-\udfff\ufffe\uffff]").search
_is_name: Final = re.compile(r"(?!aws\.|amazon\.)(?=.{1,256}\Z)[\w-]+(\.[\w-]+)*", re.I).fullmatch
_is_type: Final = re.compile(r"(String|Number|Binary)(\..{1,249})?").fullmatch
_is_number: Final = re.compile(r"[+-]?(\d++\.?\d*+|\.\d++)([eE][+-]?\d{1,4})?", re.ASCII).fullmatch
_is_id: Final = re.compile(r"[!-~]{1,128}").fullmatch


class Extras(msgspec.Struct, omit_defaults=True, gc=False):
    """The value of `EXTRAS`. `types` omits ``String``. The last four fields belong to dead letters."""

    types: dict[str, str] = {}
    deduplication: str | None = None
    trace: str | None = None
    source: str | None = None
    sent: int | None = None
    receives: int = 0
    first_received: int | None = None


_NO_EXTRAS: Final = Extras()


def digest(data: bytes) -> str:
    """Return the checksum that clients verify."""
    return md5(data, usedforsecurity=False).hexdigest()


def bytes_of(value: Value) -> bytes:
    """Return the value of an attribute."""
    return value.binary_value or (value.string_value or "").encode()


def attributes_digest(values: Mapping[str, Value]) -> str:
    """Return ``MD5OfMessageAttributes``."""
    parts: list[bytes] = []
    for name, value in sorted(values.items()):
        marker = b"\2" if value.binary_value else b"\1"
        for before, data in (b"", name.encode()), (b"", value.data_type.encode()), (marker, bytes_of(value)):
            parts += before, len(data).to_bytes(4), data
    return digest(b"".join(parts))


def attributes_size(values: Mapping[str, Value]) -> int:
    """Return the bytes that attributes add to the size of their message."""
    return sum(len((name + value.data_type).encode()) + len(bytes_of(value)) for name, value in values.items())


def check_id(parameter: str, value: str) -> None:
    """Check the id of a group, a deduplication or a receive."""
    if not _is_id(value):
        raise invalid(parameter, value, "It needs 1 to 128 ASCII letters, digits or punctuation characters")


def check_body(text: str) -> None:
    """Allow only the characters of XML 1.0."""
    if not text:
        raise missing("MessageBody")
    if not text.isprintable() and (found := _forbidden(text)):
        raise SqsError(
            "InvalidMessageContents",
            f"Invalid character at index {found.start()} of the message body. Allowed are #x9, #xA, #xD, #x20 to "
            "#xD7FF, #xE000 to #xFFFD and #x10000 to #x10FFFF.",
        )


def check_attributes(values: Mapping[str, Value]) -> None:
    """Check ``MessageAttributes``."""
    if len(values) > 10:
        raise invalid("MessageAttributes", len(values), "A message has at most 10 attributes")
    for name, value in values.items():
        if mistake := _mistake(name, value):
            raise invalid("MessageAttributes", name, mistake)


def _mistake(name: str, value: Value) -> str:
    kind = value.data_type
    text = value.string_value
    if not _is_name(name):
        return "A name has 1 to 256 letters, digits, '_', '-' and single inner dots, and no prefix AWS. or Amazon"
    if name == ONLY_FOR:
        return "This name is reserved by streamfw"
    if not _is_type(kind) or _forbidden(kind):
        return "Its DataType is String, Number or Binary, with an optional label after a dot, in 256 characters"
    if value.string_list_values or value.binary_list_values:
        return "Lists of values are not supported"
    if kind.startswith("Binary"):
        return "" if value.binary_value and not text else "Its type needs a non-empty BinaryValue, and no other"
    if not text or value.binary_value:
        return "Its type needs a non-empty StringValue, and no other"
    if kind.startswith("Number") and not (_is_number(text) and _fits(Decimal(text).copy_abs())):
        return "Its type needs a number with at most 38 digits, between 10^-128 and 10^126"
    return "Its value has characters that XML forbids; use the type Binary" if _forbidden(text) else ""


def _fits(number: Decimal) -> bool:
    return not number or (Decimal("1e-128") <= number <= Decimal("1e126") and not any(number.as_tuple().digits[38:]))


def trace_in(values: Mapping[str, Value], header: bytes) -> str | None:
    """Check ``MessageSystemAttributes``, and return the only one that exists, or else the request's `header`."""
    for name, value in values.items():
        if name != TRACE or value.data_type != "String" or _mistake(name, value) or len(bytes_of(value)) > 4096:
            raise invalid("MessageSystemAttributes", name, f"Only {TRACE} exists, a String of at most 4,096 bytes")
    if values:
        return values[TRACE].string_value
    return text_of(header) if 0 < len(header) <= 4096 else None


def headers_for(values: Mapping[str, Value], deduplication: str | None, trace: str | None) -> Headers:
    """Return the headers of a new message."""
    types = {name: value.data_type for name, value in values.items() if value.data_type != "String"}
    headers = Headers.of(tuple([(name, bytes_of(value)) for name, value in values.items()]))
    return with_extras(headers, Extras(types, deduplication, trace))


def with_extras(headers: Headers, extras: Extras) -> Headers:
    """Replace `EXTRAS`."""
    pairs = [pair for pair in headers.pairs if pair[0] != EXTRAS]
    if extras != _NO_EXTRAS:
        pairs.append((EXTRAS, msgspec.json.encode(extras)))
    return Headers.of(tuple(pairs))


def unpack(message: Message) -> tuple[Headers, Extras]:
    """Return the readable headers of a stored message. Any publisher may have written them."""
    headers = NO_HEADERS
    try:
        headers = message.headers
        if raw := headers.raw(EXTRAS):
            return headers, msgspec.json.decode(raw, type=Extras)
    except (ArgumentError, ValueError, msgspec.DecodeError, RecursionError):
        pass
    return headers, _NO_EXTRAS


def text_of(data: bytes) -> str | None:
    """Return bytes as text, if SQS allows it."""
    text = data.decode("utf-8", "surrogateescape")
    return text if text.isprintable() or not _forbidden(text) else None


def as_base64(body: bytes, values: dict[str, Value]) -> bytes:
    """Encode a publisher's binary body, and say so in an attribute."""
    values[ENCODING] = Value("String", "base64")
    return b64encode(body)


def selected(headers: Headers, types: Mapping[str, str], filters: Collection[str]) -> dict[str, Value]:
    """Return the headers that match ``MessageAttributeNames`` and can be attributes."""
    prefixes = tuple(
        "" if one == "All" else one[:-1].removesuffix(".") for one in filters if one == "All" or one.endswith("*")
    )
    found = {}
    for name, data in headers.pairs:
        if data and (name in filters or name.startswith(prefixes)) and _is_name(name) and name != ONLY_FOR:
            kind = types.get(name, "String")
            if kind.startswith("Binary"):
                found[name] = Value(kind, None, data)
            else:
                found[name] = Value(kind, text) if (text := text_of(data)) else Value("Binary", None, data)
    return found
