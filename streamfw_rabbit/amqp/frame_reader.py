"""Frame reader for aiormq that survives undecodable frames.

Most servers do not check whether text in a message is UTF-8, so any publisher can write anything. aiormq decodes the
properties of every message. If that fails, it ends the connection, and again when the message is redelivered. With this
reader, only that message is affected. Our own decoder reads its properties (`DamagedHeader`), and an undecodable
exchange or routing key becomes empty.
"""

from __future__ import annotations

import asyncio
import struct
from typing import Any, Final

import pamqp.frame
from aiormq.exceptions import AMQPConnectionError
from pamqp import commands
from pamqp.exceptions import PAMQPException
from pamqp.header import ContentHeader

from . import properties as _content
from .channel import Properties

_START: Final = struct.Struct(">BHI")
_HEADER: Final = struct.Struct(">HHQ")
_METHOD: Final = struct.Struct(">HH")
_UNDECODABLE: Final = (PAMQPException, ValueError, OverflowError, OSError, struct.error, IndexError, RecursionError)
_METHODS: Final = 1
_HEADERS: Final = 2
_MORE_FLAGS: Final = _HEADER.size + 1  # the byte whose last bit says that more flags follow
# Methods with text from publishers. Their arguments in order: a number of bytes, or None for a short string.
_NAMES: Final[dict[tuple[int, int], tuple[int | None, ...]]] = {
    (60, 60): (None, 9, None, None),  # Deliver: consumer tag; delivery tag, redelivered; exchange, routing key
    (60, 71): (9, None, None),  # GetOk
    (60, 50): (2, None, None, None),  # Return: code; text, exchange, routing key
}


class DamagedHeader(ContentHeader):
    """The header of a message whose properties pamqp cannot decode. `raw` are the received bytes."""

    def __init__(self, body_size: int, raw: bytes) -> None:
        super().__init__(0, body_size, commands.Basic.Properties())
        self.raw = raw


def properties_of(header: ContentHeader) -> Properties:
    """Return the properties of a message. Raises `ValueError` if they are malformed."""
    if isinstance(header, DamagedHeader):
        return _content.decode(header.raw)
    return _content.from_library(header.properties)


class FrameReader:
    """Replaces aiormq's `FrameReceiver` once the connection is open."""

    def __init__(self, reader: asyncio.StreamReader) -> None:
        self._reader = reader

    def __aiter__(self) -> FrameReader:
        return self

    async def __anext__(self) -> tuple[int, int, Any]:
        if self._reader.at_eof():
            raise StopAsyncIteration
        try:
            start = await self._reader.readexactly(_START.size)
            kind, channel, size = _START.unpack(start)
            payload = await self._reader.readexactly(size + 1)
        except asyncio.IncompleteReadError as error:
            raise AMQPConnectionError(f"Server connection unexpectedly closed: {error}") from error
        except OSError as error:
            raise AMQPConnectionError(f"Server connection reset: {error!r}") from error
        if kind == _HEADERS and size > _MORE_FLAGS and payload[_MORE_FLAGS] & 1:  # pamqp 3 would never return
            return len(start) + len(payload), channel, _damaged(kind, payload)
        try:
            return pamqp.frame.unmarshal(start + payload)
        except _UNDECODABLE as error:
            frame = _damaged(kind, payload)
            if frame is None:
                raise AMQPConnectionError(f"a malformed frame: {error!r}") from error
            return len(start) + len(payload), channel, frame


def _damaged(kind: int, payload: bytes) -> Any:
    """Return what can be used of an undecodable frame, or None."""
    if kind == _HEADERS and len(payload) > _HEADER.size:
        return DamagedHeader(_HEADER.unpack_from(payload)[2], payload[_HEADER.size : -1])
    names = _NAMES.get(_METHOD.unpack_from(payload)) if kind == _METHODS and len(payload) > _METHOD.size else None
    if names is None:
        return None
    try:
        mended = _mended(payload, names)
        return pamqp.frame.unmarshal(b"\1\0\0" + struct.pack(">I", len(mended) - 1) + mended)[2]
    except _UNDECODABLE:
        return None


def _mended(payload: bytes, parts: tuple[int | None, ...]) -> bytes:
    """Return the method, with an empty string in place of undecodable text."""
    at = _METHOD.size
    found = [payload[:at]]
    for size in parts:
        if size is not None:
            found.append(payload[at : at + size])
            at += size
            continue
        end = at + 1 + payload[at]
        try:
            payload[at + 1 : end].decode()
            found.append(payload[at:end])
        except UnicodeDecodeError:
            found.append(b"\0")
        at = end
    return b"".join((*found, payload[at:]))
