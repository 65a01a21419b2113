"""Takes back what middleware or a handler has replaced in a message, before its retry or its dead letter."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import TypeAlias

from streamfw.message import Message
from streamfw.vocabulary.middleware import Call

Original: TypeAlias = tuple[object, ...]


class Originals:
    """`of` returns the content of a message. A source may compute keys and ids only when they are read, so only a
    subscriber with middleware pays for them."""

    def __init__(self, has_middleware: bool) -> None:
        self._fields = ["body", "raw_headers"]
        if has_middleware:
            self._fields += ["key", "message_id"]
        self.of: Callable[[Message], Original] = attrgetter(*self._fields)

    def restore(self, message: Message, original: Original) -> None:
        """Give `message` the content that it had before its call."""
        for field, value in zip(self._fields, original, strict=True):
            if not isinstance(getattr(type(message), field), property):
                setattr(message, field, value)

    def restore_all(self, messages: Sequence[Message], originals: Sequence[Original]) -> None:
        """Restore the messages of one call."""
        for message, original in zip(messages, originals, strict=True):
            self.restore(message, original)


def always_restoring(call: Call) -> Call:
    """Return `call` for a message that goes on after a success too, as that of ``on_dead_letter=`` does."""
    originals = Originals(has_middleware=True)

    async def call_and_restore(message: Message) -> object:
        original = originals.of(message)
        try:
            return await call(message)
        finally:
            originals.restore(message, original)

    return call_and_restore
