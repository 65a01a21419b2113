"""Encodes headers for the column `headers`: readable JSON that keeps every byte.

- null: no headers.
- ``{"tenant": "a", ...}``: the usual case, with values in UTF-8 and each name once.
- ``[["tag", "a"], ["tag", "b"], ["raw", {"base64": "/w=="}], ["gone", null]]``: all other cases.

A row that waits for its retry has its last error among them, and one whose run was interrupted has that time. `decode`
leaves both out.
"""

from __future__ import annotations

import base64
import binascii
import math

import msgspec

from streamfw.errors import ArgumentError
from streamfw.message import LAST_ERROR, NO_HEADERS, REPLY_TO, Headers, with_due

ASKING = f'"{REPLY_TO}"'.encode()
"""Part of the column's value if the message asks for a reply. (Other messages rarely contain it.)"""
FAILED = f'"{LAST_ERROR}"'.encode()
"""The same, if it has a last error."""
_INTERRUPTED = "streamfw-interrupted"  # seconds since 1970
_WAS_INTERRUPTED = f'"{_INTERRUPTED}"'.encode()

_encode = msgspec.json.encode
_decode = msgspec.json.decode


def encode(headers: Headers) -> bytes | None:
    """Return the column's value. Raises `UnicodeEncodeError` if a name has lone surrogates."""
    pairs = headers.pairs
    if not pairs:
        return None
    try:
        plain = {name: value.decode() for name, value in pairs}  # type: ignore[union-attr]
    except (UnicodeDecodeError, AttributeError):  # bytes that are not text, or null
        plain = {}
    if len(plain) == len(pairs):
        return _encode(plain)
    return _encode([(name, _value(value)) for name, value in pairs])


def _value(value: bytes | None) -> object:
    if value is None:
        return None
    try:
        return value.decode()
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(value).decode()}


def decode(raw: bytes | None) -> Headers:
    """Return the `Headers` of a column's value. Raises `ArgumentError` if streamfw did not write it."""
    if raw is None:
        return NO_HEADERS
    if FAILED in raw or _WAS_INTERRUPTED in raw:
        return Headers.of(tuple([pair for pair in _all(raw).pairs if pair[0] not in (LAST_ERROR, _INTERRUPTED)]))
    return _all(raw)


def _all(raw: bytes) -> Headers:
    try:
        read = _decode(raw)
        if isinstance(read, dict):
            return Headers.of(tuple([(name, _bytes(value)) for name, value in read.items()]))
        return Headers.of(tuple([(str(name), _bytes(value)) for name, value in read]))
    except (msgspec.DecodeError, UnicodeDecodeError, ValueError, TypeError, KeyError, binascii.Error) as error:
        raise ArgumentError(f"the column headers is not as streamfw writes it: {raw[:60]!r} ({error})") from None


def readable(raw: bytes | None) -> Headers:
    """Like `decode`, but no headers if streamfw did not write the column. For showing messages."""
    try:
        return decode(raw)
    except ArgumentError:
        return NO_HEADERS


def last_error(raw: bytes | None) -> str:
    """Return the last error in a column's value, or an empty text."""
    try:
        return ((raw and _all(raw).raw(LAST_ERROR)) or b"").decode("utf-8", "replace")
    except ArgumentError:
        return ""


def with_error(raw: bytes | None, error: str) -> bytes | None:
    """Return a column's value with this last error, or without one if it is empty. None: the column stays as it is."""
    if not error and (raw is None or FAILED not in raw):
        return None
    try:
        pairs = decode(raw).pairs
    except ArgumentError:
        return None
    last = ((LAST_ERROR, error.encode("utf-8", "replace")),) if error else ()
    return encode(Headers.of((*pairs, *last))) or b"{}"


def interruption(raw: bytes | None) -> float:
    """Return the time of `with_interruption` in a column's value, or 0."""
    if raw is None or _WAS_INTERRUPTED not in raw:
        return 0.0
    try:
        time = float(_all(raw).raw(_INTERRUPTED) or 0)
    except (ArgumentError, ValueError):
        return 0.0
    return time if math.isfinite(time) else 0.0


def with_interruption(raw: bytes | None, time: float) -> bytes | None:
    """Return a column's value for a message whose run was interrupted at this time. None: the column stays as it is."""
    try:
        pairs = [pair for pair in (() if raw is None else _all(raw).pairs) if pair[0] != _INTERRUPTED]
    except ArgumentError:
        return None
    return encode(Headers.of((*pairs, (_INTERRUPTED, f"{time:.6f}".encode()))))


def rescheduled(raw: bytes | None, delay: float) -> bytes | None:
    """Return a column's value for a message that is now due in `delay` seconds."""
    try:
        return encode(with_due(NO_HEADERS if raw is None else _all(raw), delay))
    except ArgumentError:
        return raw


def _bytes(value: object) -> bytes | None:
    if isinstance(value, str):
        return value.encode()
    if value is None:
        return None
    if isinstance(value, dict):
        return base64.b64decode(value["base64"], validate=True)
    raise ValueError(f"a value is text, null or base64, not {value!r}")
