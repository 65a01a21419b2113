"""Writes the id, the key and the headers of a message as headers of NATS, and reads those of any client.

Other clients trim values, replace line breaks and keep one value per name. The server obeys headers that begin with
``Nats-``: for example, it drops a message whose ``Nats-Msg-Id`` it has seen. So only simple headers are written as they
are. All others go into `PACKED`, each with its place among the headers.
"""

from __future__ import annotations

import base64
import re
from typing import Final, NamedTuple

import msgspec

from streamfw.brokerkit import NO_HEADERS, Headers, Outgoing
from streamfw.message import CORRELATION_ID, REPLY_TO

ID: Final = "message_id"
KEY: Final = "streamfw-key"
PACKED: Final = "streamfw-headers"  # Base64 of MessagePack: a list of place, name and value
_OUTWARD: Final = {REPLY_TO: "reply_to", CORRELATION_ID: "correlation_id"}  # FastStream's names, as is `ID`
_INWARD: Final = {theirs: ours for ours, theirs in _OUTWARD.items()}
_RESERVED: Final = frozenset({ID, KEY, PACKED, *_INWARD, "Status"})  # nats-py takes the last for the server's status
_SERVER_ID: Final = "Nats-Msg-Id"
_ONCE: Final = "streamfw-once "  # begins a `_SERVER_ID` that is no header of the message
_OWN: Final = -1  # the place of a packed id or key

_SIMPLE_NAME: Final = re.compile(r"(?!nats-)[\w!#$%&'*+.^`|~-]+", re.ASCII | re.IGNORECASE)
_SIMPLE_VALUE: Final = re.compile(r"(?!\s)[^\0-\x1f\x7f\ud800-\udfff]+(?<!\s)")
_BARE: Final = re.compile(rb"NATS/1\.0\r\nmessage_id: ([!-~]+)\r\n(?:streamfw-key: ([!-~]+)\r\n)?\r\n")
_UNPACK: Final = msgspec.msgpack.Decoder(list[tuple[int, bytes, bytes | None]])


class Envelope(NamedTuple):
    """What the headers of NATS say. `message_id` is empty if the publisher has set none."""

    message_id: str
    key: str | None
    headers: Headers


def _raw(text: str) -> bytes:
    return text.encode("utf-8", "surrogateescape")


def _text(raw: bytes) -> str:
    return raw.decode("utf-8", "surrogateescape")


def sealed(message: Outgoing, once: str = "") -> bytes:
    """Return the block of headers. Raises `UnicodeEncodeError` for surrogates that stand for no byte.

    Of the messages with the same `once`, a stream stores only the first within its ``duplicate_window``.
    """
    lines = {_SERVER_ID: _ONCE + once} if once else {}
    packed: list[tuple[int, bytes, bytes | None]] = []
    for name, own in ((ID, message.message_id), (KEY, message.key)):
        if own is not None and _SIMPLE_VALUE.fullmatch(own):
            lines[name] = own
        elif own is not None:
            packed.append((_OWN, _raw(name), _raw(own)))
    for place, (name, value) in enumerate(message.headers.pairs):
        outward = _OUTWARD.get(name, name)
        text = _text(value or b"")
        is_free = name not in _RESERVED and outward not in lines
        if is_free and _SIMPLE_NAME.fullmatch(name) and _SIMPLE_VALUE.fullmatch(text):
            lines[outward] = text
        else:
            packed.append((place, _raw(name), value))
    if packed:
        lines[PACKED] = base64.b64encode(msgspec.msgpack.encode(packed)).decode()
    return ("NATS/1.0\r\n" + "".join([f"{name}: {value}\r\n" for name, value in lines.items()]) + "\r\n").encode()


def opened(block: bytes | None) -> Envelope:
    """The inverse of `sealed`. It accepts any bytes."""
    if not block:
        return Envelope("", None, NO_HEADERS)
    if bare := _BARE.fullmatch(block):
        return Envelope(bare[1].decode(), bare[2].decode() if bare[2] else None, NO_HEADERS)
    own: dict[str, str] = {}
    pairs: list[tuple[str, bytes | None]] = []
    packed: list[tuple[int, bytes, bytes | None]] = []
    for line in block.split(b"\r\n")[1:]:
        raw_name, colon, value = line.partition(b":")
        name = _text(raw_name.strip())
        value = value.strip()
        if name in (ID, KEY):
            own[name] = _text(value)
        elif name == PACKED and (found := _unpacked(value)):
            packed = found
        elif name == _SERVER_ID and value.startswith(_ONCE.encode()):
            continue
        elif name and colon:
            pairs.append((_INWARD.get(name, name), value))
    for place, raw_name, packed_value in packed:
        if place == _OWN:
            own[_text(raw_name)] = _text(packed_value or b"")
        elif raw_name:
            pairs.insert(min(max(place, 0), len(pairs)), (_text(raw_name), packed_value))
    headers = Headers.of(tuple(pairs)) if pairs else NO_HEADERS
    return Envelope(own.get(ID) or headers.get(_SERVER_ID, ""), own.get(KEY), headers)


def _unpacked(value: bytes) -> list[tuple[int, bytes, bytes | None]]:
    try:
        return _UNPACK.decode(base64.b64decode(value))
    except (ValueError, msgspec.DecodeError):  # another client's value stays a header
        return []
