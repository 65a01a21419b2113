"""Translates the headers of a message into AMQP properties and a header table, and back.

Each header becomes an entry of the table. The value is a long string, which holds any bytes, or AMQP's void for None.
Content type, correlation id and reply address use the properties of these names if they fit (1 to 255 bytes of text).
Message id and timestamp (whole seconds) are properties too.

- A table has each name only once, so a repeated name is refused. The server may also sort a table. So if the order of
  the headers is not the sorted one, it is stored in an additional header.
- Values of other types, from other publishers, are read as text: numbers as digits, booleans as ``true`` and ``false``,
  times in ISO 8601, lists and tables as JSON. `Properties.headers` has the original values.
- Handlers do not see our own headers (``x-streamfw-..``), headers that the server adds (such as ``x-death``), nor
  ``CC`` and ``BCC``. The last two are instructions to the server, and a copy of the message would be routed again.
  These names cannot be published.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterable, Mapping
from datetime import datetime
from decimal import Decimal
from typing import Final

import msgspec

from streamfw.contracts.routing import ROUTING_KEY
from streamfw.message import (
    CONTENT_TYPE,
    CORRELATION_ID,
    DUE,
    ERROR,
    ERROR_TYPE,
    EXPIRES,
    NO_HEADERS,
    ORIGIN,
    REPLY_TO,
    Headers,
    Outgoing,
)

from .channel import FieldValue, Properties

KEY: Final = "x-streamfw-key"
"""The message's key."""
ATTEMPT: Final = "x-streamfw-attempt"
"""The number of the next delivery. It only counts on messages from our own retry queues."""
LEFT: Final = "x-streamfw-left"
"""The remaining seconds of a pause that is longer than the retry queues support at once."""
FROM: Final = "x-streamfw-from"
"""The original exchange and routing key of a message that was published again."""
LETTER_FROM: Final = "x-streamfw-letter-from"
"""The same for a dead letter. Only a requeue makes it `FROM`, because others may publish the letter with a new key."""
DETOURS: Final = "x-streamfw-detours"
"""The `routes_before_detours` of a copy, which has no ``x-death``: lists of a queue, an exchange and a routing key."""
CC: Final = "CC"
"""Further routing keys of a message. The server also routes its dead letter by them."""
ORDER: Final = "x-streamfw-order"
"""The names of all headers in their order, as a list in JSON, because streams do not keep lists."""

_RESERVED: Final = re.compile(
    r"x-streamfw-.*|x-death|x-(first|last)-death-.*|x-delivery-count|x-acquired-count|x-stream-offset|B?CC", re.DOTALL
)
_COPIED: Final = (KEY, ORDER, FROM, LETTER_FROM)
_NATIVE: Final = (CONTENT_TYPE, CORRELATION_ID, REPLY_TO)
_LONGEST: Final = 255
_PERSISTENT: Final = 2


def is_reserved(name: str) -> bool:
    """Return whether a header of that name belongs to streamfw or to the server."""
    return name[:1] in "xBC" and _RESERVED.fullmatch(name) is not None


def properties_of(message: Outgoing, stamp: int, priority: int | None) -> Properties:
    """Return the properties of a message to publish. `stamp`: seconds since 1970.

    Raises `ValueError` if something cannot be encoded.
    """
    properties = Properties(
        delivery_mode=_PERSISTENT, message_id=message.message_id, timestamp=stamp, priority=priority
    )
    table: dict[str, FieldValue] = {}
    if message.headers is not NO_HEADERS:
        _fill(properties, table, message.headers.pairs)
    if message.key is not None:
        table[KEY] = message.key if message.key.isascii() else _bytes_of(message.key)
    if table:
        properties.raw_headers = table
    return properties


def _fill(properties: Properties, table: dict[str, FieldValue], pairs: Iterable[tuple[str, bytes | None]]) -> None:
    expected = 0  # the first property header that may follow in sorted order
    last = ""
    ordered = True
    seen = set()
    for name, value in pairs:
        if name in seen:
            raise ValueError(f"header {name!r} comes twice: RabbitMQ has each name once")
        seen.add(name)
        if name in _NATIVE and (text := _native_text(value)) is not None:
            place = _NATIVE.index(name)
            ordered = ordered and place >= expected
            expected = place + 1
            setattr(properties, name.replace("-", "_"), text)
            continue
        if name == ROUTING_KEY:
            continue
        if is_reserved(name):
            raise ValueError(f"header {name!r}: this name is the server's or ours, and is not carried for others")
        ordered = ordered and not expected and last <= name
        last = name
        table[name] = value
    if not ordered:
        table[ORDER] = msgspec.json.encode([name for name, _ in pairs])


def _native_text(value: bytes | None) -> str | None:
    """Return a header's value as the text of a property, or None if a property cannot hold it."""
    if not value or len(value) > _LONGEST:
        return None
    try:
        return value.decode()
    except UnicodeDecodeError:
        return None


def _bytes_of(key: str) -> bytes:
    """Return the bytes of a key. Surrogate escapes become the original bytes again."""
    try:
        return key.encode("utf-8", "surrogateescape")
    except UnicodeEncodeError:
        raise ValueError(f"the key {key!r} has lone surrogates, which are no text") from None


def key_of(table: Mapping[str, FieldValue]) -> str | None:
    """Return the key that the publisher gave. Bytes that are not UTF-8 become surrogate escapes."""
    value = table.get(KEY)
    if isinstance(value, bytes):
        return value.decode("utf-8", "surrogateescape")
    return value if isinstance(value, str) else None


# Reading


def visible_headers(properties: Properties) -> Headers:
    """Return the headers that a handler sees."""
    try:
        table = properties.headers
    except ValueError as error:
        return malformed(error)
    pairs = [(name, as_bytes(value)) for name, value in table.items() if not is_reserved(name)]
    # A header that is in both places appears once, because a dead letter could not carry it twice.
    pairs += [native for native in _natives(properties) if native[0] not in table]
    if ORDER in table:
        places = _places(table[ORDER])
        pairs.sort(key=lambda pair: places.get(pair[0], len(places)))
    if "x-death" not in table:
        return Headers.of(tuple(pairs)) if pairs else NO_HEADERS
    if _of_the_limit(table):  # a dead letter has no deadline
        pairs = [pair for pair in pairs if pair[0] not in (DUE, EXPIRES)]
    return Headers.of((*pairs, *_of_the_limit(table)))


def with_expiration(properties: Properties, in_stream: bool = False) -> dict[str, FieldValue]:
    """Add AMQP's ``expiration`` to the table as our deadline, which copies keep. Return the table.

    It counts from the timestamp. A queue delivers no expired message (https://www.rabbitmq.com/docs/ttl), so it counts
    from now if the timestamp is missing or contradicts that. 0 means "deliver at once", and gets a second.
    """
    table = properties.headers
    milliseconds = properties.expiration or ""
    if EXPIRES in table or not milliseconds.isdecimal():
        return table
    now = time.time()
    seconds = int(milliseconds) / 1000 or 1.0
    due = (properties.timestamp or 0) + 1  # it was rounded down
    table = {**table, EXPIRES: str(seconds)}
    if not in_stream:
        table[DUE] = f"{due if now - seconds < due < now else now:.3f}"
    # As it comes back in a copy.
    table = {name: table[name] for name in sorted(table)}
    properties.raw_headers = table
    return table


def _places(order: FieldValue) -> dict[str, int]:
    """Return the position of each name, or nothing if the stored order is not valid."""
    try:
        names = msgspec.json.decode(order if isinstance(order, str | bytes) else b"", type=list[str])
    except msgspec.MsgspecError:
        return {}
    return {name: place for place, name in enumerate(names)}


def malformed(error: ValueError) -> Headers:
    """Return replacement headers for a message whose properties cannot be read. They say what is wrong. The message can
    still be handled or dead-lettered."""
    return Headers.of((("malformed-properties", str(error).encode(errors="replace")),))


def _natives(properties: Properties) -> list[tuple[str, bytes | None]]:
    given = (properties.content_type, properties.correlation_id, properties.reply_to)
    return [(name, value.encode()) for name, value in zip(_NATIVE, given, strict=True) if value]


def as_bytes(value: FieldValue) -> bytes | None:
    """Return a value of a table as a handler sees it."""
    if isinstance(value, str):
        return value.encode()
    if value is None or isinstance(value, bytes):
        return value
    if isinstance(value, bytearray):
        return bytes(value)
    if isinstance(value, bool):
        return b"true" if value else b"false"
    if isinstance(value, datetime):
        return value.isoformat().encode()
    if isinstance(value, int | float | Decimal):
        return str(value).encode()
    return msgspec.json.encode(value, enc_hook=_json)


def _json(value: object) -> object:
    return int(value) if isinstance(value, int) else str(value)


def put_aside_by(table: Mapping[str, FieldValue]) -> tuple[str, str] | None:
    """Return the queue from which the server itself has removed a message, and the reason: ``delivery_limit``,
    ``expired``, ``maxlen`` or ``rejected`` (https://www.rabbitmq.com/docs/dlx). None if it has not.

    Such a message is not always a dead letter, because retry queues work in the same way.
    """
    deaths = table.get("x-death")
    latest = deaths[0] if isinstance(deaths, list) and deaths else None
    if not isinstance(latest, dict):
        return None
    queue = latest.get("queue")
    why = latest.get("reason")
    return (queue, why) if isinstance(queue, str) and isinstance(why, str) else None


def stored_route(table: Mapping[str, FieldValue]) -> tuple[str, str] | None:
    """Return the exchange and routing key in the header `FROM`, if the table has a valid one."""
    told = table.get(FROM)
    if isinstance(told, list) and len(told) == 2:
        return str(told[0]), str(told[1])
    return None


def routes_before_detours(table: Mapping[str, FieldValue], is_direct: bool = False) -> dict[str, tuple[str, str]]:
    """Return the exchange and routing key by which a message first reached each queue that has dead-lettered it.

    ``x-death`` has one entry per queue and reason, with the route of the first such event. The entry of the latest
    event comes first (https://www.rabbitmq.com/docs/dlx). Since a message has got `FROM`, no detour changes its route.

    `is_direct`: the message came by the default exchange, as a letter does that a shovel has moved back.
    """
    routes: dict[str, tuple[str, str]] = {}
    first_death = table.get("x-first-death-queue"), table.get("x-first-death-reason")
    deaths = [] if FROM in table else _list_in(table, "x-death")
    for death in reversed(deaths):
        match death:
            case {"queue": str(queue), "reason": reason, "exchange": str(exchange), "routing-keys": [str(key), *_]}:
                if queue not in routes or (queue, reason) == first_death:
                    routes[queue] = exchange, key
    match table.get(ORIGIN), table.get(LETTER_FROM):
        case str(queue), [str(exchange), str(key)] if deaths or is_direct:  # our own letter, which others passed on
            routes[queue] = exchange, key
    for stored in _list_in(table, DETOURS):
        match stored:
            case [str(queue), str(exchange), str(key)]:
                routes[queue] = exchange, key
    return routes


def _list_in(table: Mapping[str, FieldValue], name: str) -> list[FieldValue]:
    value = table.get(name)
    return value if isinstance(value, list) else []


def detour_header(table: Mapping[str, FieldValue], is_direct: bool = False) -> dict[str, FieldValue]:
    """Return the header `DETOURS` for a copy of a message, if the message has made a detour."""
    routes = routes_before_detours(table, is_direct)
    return {DETOURS: [[queue, *route] for queue, route in routes.items()]} if routes else {}


def first_route(table: Mapping[str, FieldValue]) -> dict[str, FieldValue]:
    """Return the header `FROM` for the requeue of a letter, unless the letter has one."""
    if LETTER_FROM in table:
        return {FROM: table[LETTER_FROM]}
    deaths = table.get("x-death")
    latest = deaths[0] if isinstance(deaths, list) and deaths else None
    if FROM in table or not isinstance(latest, dict):
        return {}
    exchange = latest.get("exchange")
    keys = latest.get("routing-keys")
    return {FROM: [exchange, keys[0]]} if isinstance(keys, list) and keys else {}


_LIMIT: Final = "delivery_limit"
_TOLD: Final = {
    _LIMIT: "delivered it as often as its delivery limit allows, and nobody settled it",
    "expired": "held it for as long as it may live",
    "maxlen": "was full",
    "rejected": "had it rejected by a consumer",
}


def told_by_server(table: Mapping[str, FieldValue]) -> list[tuple[str, bytes]]:
    """Return the headers of a dead letter that the server created, with its origin and reason."""
    found = put_aside_by(table)
    if found is None or ERROR in table:
        return []
    queue, why = found
    origin = [] if ORIGIN in table else [(ORIGIN, queue.encode())]
    return [*origin, *_error(queue, why)]


def _error(queue: str, why: str) -> list[tuple[str, bytes]]:
    told = f"queue {queue!r} {_TOLD.get(why, f'put it aside ({why})')}"
    return [(ERROR, told.encode()), (ERROR_TYPE, why.title().replace("_", "").encode())]


def _of_the_limit(table: Mapping[str, FieldValue]) -> list[tuple[str, bytes]]:
    """Of all messages that a subscriber may receive, only those with this reason are certainly dead letters."""
    found = put_aside_by(table)
    return [] if found is None or found[1] != _LIMIT or ERROR in table else _error(*found)


def times_returned(properties: Properties) -> int:
    """Return how often a quorum queue has got a message back unsettled. Raises `ValueError` for malformed headers."""
    count = properties.headers.get("x-delivery-count")
    return count if isinstance(count, int) else 0


# Publishing again


def copied(properties: Properties, table: Mapping[str, FieldValue]) -> Properties:
    """Return the properties for publishing a message again. `table` has our own headers.

    The sender's other headers stay unchanged, and the server's information about a dead letter becomes ordinary
    headers. Time to live and user id are left out: the message could expire too early, and the user id must be the
    publisher's.
    """
    try:
        theirs = properties.headers
    except ValueError:
        theirs = {}
    kept = {name: value for name, value in theirs.items() if not is_reserved(name) or name in _COPIED}
    return Properties(
        raw_headers=kept | detour_header(theirs) | dict(_of_the_limit(theirs)) | dict(table),
        content_type=properties.content_type,
        content_encoding=properties.content_encoding,
        delivery_mode=_PERSISTENT,
        priority=properties.priority,
        correlation_id=properties.correlation_id,
        reply_to=properties.reply_to,
        message_id=properties.message_id,
        timestamp=properties.timestamp,
        message_type=properties.message_type,
        app_id=properties.app_id,
    )
