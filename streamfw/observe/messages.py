"""Reads messages and dead letters for people, in the command line and the dashboard."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from datetime import UTC, datetime

import msgspec

from streamfw.contracts.administration import DeadLetters
from streamfw.message import ERROR, ERROR_PLACE, ERROR_TYPE, ORIGIN, ORIGIN_ATTEMPT, ORIGIN_GROUP, TRACEBACK, Message
from streamfw.util.printable import printable

__all__ = [
    "OF_LETTERS",
    "all_of",
    "body_of",
    "error_of",
    "fields_of",
    "group_of",
    "is_dead_letter",
    "is_json",
    "matching",
    "origin_of",
    "text_of",
    "time_of",
]

OF_LETTERS = (ERROR, ERROR_TYPE, ERROR_PLACE, TRACEBACK, ORIGIN, ORIGIN_GROUP, ORIGIN_ATTEMPT)


async def all_of(
    found: DeadLetters, enough: Callable[[Sequence[Message]], bool], most: int | None = None
) -> Sequence[Message]:
    """Return all letters, or the oldest ones as soon as there are `enough`, or `most`. A broker lists from the oldest,
    so this requests more until then."""
    limit = 1000
    while True:
        limit = limit if most is None else min(limit, most)
        letters = await found.list(limit)
        if len(letters) < limit or limit == most or enough(letters):
            return letters
        limit *= 10


def matching(messages: Sequence[Message], text: str) -> Sequence[Message]:
    """Return the messages that have `text` in their id, key, header values or body, in upper or lower case."""
    if not text:
        return messages
    wanted = text.casefold()
    escaped = json.dumps(text)[1:-1].casefold()  # as a body in JSON may have it

    def matches(message: Message) -> bool:
        body = message.body if isinstance(message.body, bytes) else repr(message.body).encode(errors="replace")
        values = (body, *(value or b"" for _, value in message.headers.pairs))
        texts = (message.message_id, message.key or "", *(value.decode(errors="replace") for value in values))
        return any(wanted in one or escaped in one for one in map(str.casefold, texts))

    return [message for message in messages if matches(message)]


def fields_of(message: Message, hidden: Sequence[str] = ()) -> list[tuple[str, str]]:
    """Return the key and the headers, without the `hidden` ones, as pairs of a label and a text."""
    key = [] if message.key is None else [("key", _readable(message.key.encode("utf-8", "surrogateescape")))]
    return key + [
        (f"header {name}", "(null)" if value is None else _readable(value))
        for name, value in message.headers.pairs
        if name not in hidden
    ]


def body_of(message: Message) -> str:
    """Return a body as indented JSON, plain text, or a bytes literal."""
    body: object = message.body
    if not isinstance(body, bytes):
        return printable(repr(body))
    return printable(_as_json(body) or _readable(body))


def is_json(message: Message) -> bool:
    """Return whether `body_of` returns JSON."""
    return isinstance(message.body, bytes) and _as_json(message.body) is not None


def _as_json(body: bytes) -> str | None:
    try:
        return msgspec.json.format(body, indent=2).decode()
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):  # the last one: nested too deeply
        return None


def _readable(value: bytes) -> str:
    """Return text, or a bytes literal if it is not text."""
    try:
        return value.decode()
    except UnicodeDecodeError:
        return repr(value)


def text_of(message: Message, header: str) -> str:
    """Return a header's value as text, or nothing."""
    value = message.headers.raw(header)
    return "" if value is None else _readable(value)


def group_of(letter: Message) -> str:
    """Return the group that failed. Empty if the letter does not name it."""
    value = letter.headers.raw(ORIGIN_GROUP)
    return "" if value is None else value.decode("utf-8", "replace")


def is_dead_letter(message: Message) -> bool:
    """Return whether it names its origin. A message that was published to a dead-letter queue directly does not."""
    return ORIGIN in message.headers


def error_of(letter: Message) -> str:
    """Return why a dead letter failed."""
    return text_of(letter, ERROR) or text_of(letter, ERROR_TYPE)


def origin_of(letter: Message) -> str:
    """Return the name and group that a dead letter came from."""
    origin, group = text_of(letter, ORIGIN), text_of(letter, ORIGIN_GROUP)
    return f"{origin} (group {group})" if group else origin


def time_of(message: Message) -> str:
    """Return when a message was published."""
    if not message.timestamp:
        return ""
    try:
        return datetime.fromtimestamp(message.timestamp, UTC).strftime("%Y-%m-%d %H:%M:%S")
    except (OverflowError, OSError, ValueError):
        return f"{message.timestamp:g}"
