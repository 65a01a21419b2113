"""The keys and fields that hold messages.

    NAME                        stream: the messages. Each group is a consumer group of it.
    streamfw:own:N:NAME:GROUP   stream: retries and requeued dead letters of one group. N is the length of NAME.
    streamfw:later:STREAM       sorted set: entries that are added to that stream when they are due
    streamfw:members:N:..       hash: the lease and last sign of life of each consumer of a group
    streamfw:recovered:N:..     hash: how often the lease of a pending entry has expired; by "e" and its id, the
                                error of a pending retry
    streamfw:due:N:..           sorted set: the due times of pending retries, by id and by "k" and the key they hold
    streamfw:returned:N:..      stream, expires: gets an entry when entries are given back, which wakes idle sources
    streamfw:untrimmed:NAME     expires: the server has lost the groups of this name, and some may not be back yet
    streamfw:names, :channels   sets: the names that `status` shows, and those that are channels
    streamfw:large              hash: for each stream, the id of its last entry with a body above 64 KiB
    streamfw:bell:ID            stream, expires: ends the blocking read of one process
    streamfw:sequence           counter: orders delayed entries that are due together

An entry has the fields ``body`` and ``id``, and perhaps ``key`` and the four below. Other clients may write any.

In a cluster, `Client.key` gives these keys a prefix; see `slots`.
"""

from __future__ import annotations

import json
import struct
from collections.abc import Sequence
from typing import Final, NamedTuple

import msgspec

from streamfw.message import LAST_ERROR, NO_HEADERS, Headers, Message

HEADERS: Final = b"streamfw-headers"  # pairs in MessagePack
ATTEMPTS: Final = b"streamfw-attempts"  # of the entries that this one is a copy of
TIME: Final = b"streamfw-time"  # of the publish, in milliseconds, if the entry was added later
ERROR: Final = LAST_ERROR.encode()  # of a retry
ENVELOPE: Final = b"\xffstreamfw\x01"  # begins a message on a channel; three lengths, id, key, headers and body follow
_LENGTHS: Final = struct.Struct(">III")
_PAIRS: Final = msgspec.msgpack.Decoder(tuple[tuple[bytes, bytes | None], ...])

SHARED_KEYS: Final = (b"streamfw:names", b"streamfw:channels", b"streamfw:large", b"streamfw:sequence")
"""The last keys of every script. In a cluster the prefix follows, as a key that never exists; see `cluster`."""
LATER: Final = b"streamfw:later:"
UNTRIMMED: Final = b"streamfw:untrimmed:"

LUA: Final = """
local call, pcall = redis.call, redis.pcall
local PREFIX = KEYS[#KEYS] == 'streamfw:sequence' and '' or table.remove(KEYS)
local function name_of(key) return key:sub(1, #PREFIX) == PREFIX and key:sub(#PREFIX + 1) or key end
local NAMES, CHANNELS, LARGE, SEQUENCE = unpack(KEYS, #KEYS - 3)
local LATER, RELEASED = {}, 'released'  -- a script that delays entries fills in the key for each stream
local clock = call('TIME')
local now = clock[1] * 1000 + math.floor(clock[2] / 1000)
local function groups_of(stream)
  local found = {}
  for i, list in ipairs(pcall('XINFO', 'GROUPS', stream)) do  -- an error has no elements
    found[i] = {}
    for at = 1, #list, 2 do found[i][list[at]] = list[at + 1] end
  end
  return found
end
local function group_of(stream, name)
  for _, one in ipairs(groups_of(stream)) do if one.name == name then return one end end
end
local function failed(answer) return type(answer) == 'table' and answer.err end
local function add(stream, fields, pause)  -- the body is the first field
  if pause == 0 then
    local id = pcall('XADD', stream, '*', unpack(fields))
    if #fields[2] > 65536 and not failed(id) then call('HSET', LARGE, stream, id) end
    return id
  end
  local length = pcall('XLEN', stream)
  if failed(length) then return length end
  local member = string.format('%016d', call('INCR', SEQUENCE)) .. cmsgpack.pack(fields)
  return pcall('ZADD', LATER[stream], now + pause + 1, member)
end
"""


def raw(value: str) -> bytes:
    """Encode a name, id or key. Raises `UnicodeEncodeError` for surrogates that stand for no byte."""
    return value.encode("utf-8", "surrogateescape")


def text(value: bytes) -> str:
    """The inverse of `raw`."""
    return value.decode("utf-8", "surrogateescape")


def name_mistake(name: str) -> str | None:
    """Return why a name cannot be that of a stream, or None."""
    if name.startswith("streamfw:"):
        return f"{name!r}: keys that begin with 'streamfw:' are reserved; choose another name"
    return None if name.encode(errors="replace").decode() == name else f"{name!r} has lone surrogates"


def group_keys(name: str, group: str) -> tuple[bytes, ...]:
    """Return the keys that only this group has, after that of the stream: its own stream, its members, its recoveries,
    its due times and its returns."""
    stream = raw(name)
    place = b"%d:%b:%b" % (len(stream), stream, raw(group))
    kinds = b"own", b"members", b"recovered", b"due", b"returned"
    return stream, *[b"streamfw:%b:%b" % (kind, place) for kind in kinds]


def script_keys(name: str, group: str) -> tuple[bytes, ...]:
    """Return the keys of a group's scripts."""
    keys = group_keys(name, group)
    return *keys, LATER + keys[0], LATER + keys[1], UNTRIMMED + keys[0]


def packed(headers: Headers) -> bytes:
    """Return the value of `HEADERS`. Empty for none."""
    return msgspec.msgpack.encode([(raw(name), value) for name, value in headers.pairs]) if headers.pairs else b""


def unpacked(value: bytes) -> Headers:
    """The inverse of `packed`. A foreign value is kept as a header."""
    try:
        return Headers.of(tuple([(text(name), one) for name, one in _PAIRS.decode(value)])) if value else NO_HEADERS
    except msgspec.DecodeError:
        return Headers.of(((text(HEADERS), value),))


def fields_of(message: Message, body: bytes, headers: Headers, attempts: int = 0) -> list[bytes]:
    """Return the fields of a copy of a message."""
    fields = [b"body", body, b"id", raw(message.message_id)]
    fields += (b"key", raw(message.key)) if message.key is not None else ()
    fields += (HEADERS, packed(headers)) if headers.pairs else ()
    return [*fields, ATTEMPTS, b"%d" % attempts, TIME, b"%d" % round(message.timestamp * 1000)]


class Content(NamedTuple):
    """What an entry holds."""

    body: bytes
    message_id: str
    key: str | None
    headers: Headers
    timestamp: float
    attempts: int = 0
    error: str = ""


def content_of(name: str, entry_id: bytes, fields: Sequence[bytes]) -> Content:
    """Read any entry. Without a ``body``, its fields become a JSON object. With one, unknown fields become headers."""
    values = dict(zip(fields[::2], fields[1::2], strict=True))
    added = entry_id.partition(b"-")[0]
    if (body := values.pop(b"body", None)) is None:
        body = json.dumps({text(field): text(value) for field, value in values.items()}).encode()
        values = {}
    message_id = values.pop(b"id", None)
    key = values.pop(b"key", None)
    attempts = _number(values.pop(ATTEMPTS, b""))
    time = _number(values.pop(TIME, b"")) or int(added)
    headers = unpacked(values.pop(HEADERS, b""))
    error = text(values.pop(ERROR, b""))
    if values:
        headers = Headers.of((*headers.pairs, *[(text(field), value) for field, value in values.items() if field]))
    identity = f"{name}-{entry_id.decode()}" if message_id is None else text(message_id)
    return Content(body, identity, None if key is None else text(key), headers, time / 1000, attempts, error)


def _number(value: bytes) -> int:
    return int(value) if value.isdigit() and len(value) < 16 else 0


def message_of(name: str, entry_id: bytes, fields: Sequence[bytes]) -> Message:
    """Return an entry as a message."""
    body, message_id, key, headers, time, attempts, _ = content_of(name, entry_id, fields)
    return Message(
        name=name, body=body, message_id=message_id, key=key, attempt=attempts + 1, timestamp=time, raw_headers=headers
    )


def opened(payload: bytes) -> Content:
    """Read a message of a channel. One from another client is only a body, and has no id."""
    start = len(ENVELOPE) + _LENGTHS.size
    if not payload.startswith(ENVELOPE) or len(payload) < start:
        return Content(payload, "", None, NO_HEADERS, 0.0)
    parts = []
    for length in _LENGTHS.unpack_from(payload, len(ENVELOPE)):
        parts.append(payload[start : start + length])
        start += length
    message_id, key, headers = parts
    return Content(payload[start:], text(message_id), text(key[1:]) if key else None, unpacked(headers), 0.0)
