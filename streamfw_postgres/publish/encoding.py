"""Messages as columns of a statement, and checks of what the table can store."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, TypeAlias

from streamfw.errors import PublishError, Rejected, TooLarge
from streamfw.message import Outgoing
from streamfw_postgres.schema import headers
from streamfw_postgres.schema.content import CONTENT
from streamfw_postgres.schema.fair import FIRST_TURN

Content: TypeAlias = tuple[Any, ...]
"""The values of a message for the columns in `schema.content`."""
Item: TypeAlias = tuple[Outgoing, Content]
_WIDTH = len(CONTENT)


def prepared(message: Outgoing, max_body: int) -> tuple[PublishError | None, Content]:
    """Return an error if the table cannot store a message, and otherwise its content."""
    # The usual case, with one check for all its text.
    text = f"{message.name}{message.message_id}{message.key or ''}"
    bare = not (message.delay or message.priority or message.headers.pairs)
    plain = text.isascii() and "\0" not in text
    if bare and plain and len(message.body) <= max_body:
        return None, (message.message_id, message.key, None, message.body)
    if len(message.body) > max_body:
        text = f"its body of {len(message.body)} bytes is larger than max_body={max_body}"
        return TooLarge(text, name=message.name, message_id=message.message_id), ()
    wrong = ""
    if not plain:
        wrong = text_mistake(message.name) or text_mistake(message.message_id) or text_mistake(message.key or "")
    try:
        encoded = headers.encode(message.headers)
    except UnicodeEncodeError:
        wrong = "a header's name has lone surrogates, which are no text"
    if not wrong and not -(2**31) <= message.priority < FIRST_TURN:
        wrong = f"priority={message.priority} is not between -2**31 and 2**30"
    if not wrong and not 0 <= message.delay < 10**9:
        wrong = f"delay={message.delay!r} is not a number of seconds from now"
    if wrong:
        return Rejected(wrong, name=message.name, message_id=message.message_id), ()
    return None, (message.message_id, message.key, encoded, message.body)


def columns(items: Sequence[Item]) -> list[Any]:
    """Return the columns of the content, and then the priorities. A column without any value is null, because each
    element costs as much as the rest of a message."""
    values: list[Any] = []
    for _, content in items:
        values += content
    found: list[Any] = []
    for place in range(_WIDTH):
        column = values[place::_WIDTH]
        found.append(None if column[0] is None and column.count(None) == len(column) else column)
    priorities = [m.priority for m, _ in items]
    found.append(priorities if any(priorities) else None)
    return found


def queues_of(items: Sequence[Item]) -> dict[str, bool]:
    """Return the queues of these messages, and whether some of each are delayed."""
    queues: dict[str, bool] = {}
    for message, _ in items:
        queues[message.name] = queues.get(message.name, False) or message.delay > 0
    return queues


def text_mistake(text: str) -> str:
    """Return why a text column cannot store a text, or an empty string."""
    if "\0" in text:
        return f"{text[:60]!r} has a NUL character, which a text column of Postgres cannot hold"
    if not text.isascii():
        try:
            text.encode()
        except UnicodeEncodeError:
            return f"{text[:60]!r} has lone surrogates, which are no text"
    return ""
