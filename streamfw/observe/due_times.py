"""The moment from which the age of a message counts."""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from streamfw.errors import ArgumentError
from streamfw.message import DUE, Headers, Message
from streamfw.message.delivery import Delivery

_DECODED: Final = 1000  # messages whose headers one call decodes at most


def earliest_due(messages: Sequence[Message]) -> float:
    """Return when the first of these messages became due, in seconds since 1970. Infinite for none. Thread-safe."""
    earliest = math.inf
    for one in sorted(messages, key=lambda message: message.timestamp)[:_DECODED]:
        if one.timestamp > earliest:  # the others were published later
            break
        earliest = min(earliest, max(_due(one), one.due_again() if isinstance(one, Delivery) else 0.0))
    return earliest


def _due(message: Message) -> float:
    """`Message.headers` is avoided, because it changes the message."""
    with suppress(ArgumentError, ValueError):
        raw = message.raw_headers
        headers = raw if isinstance(raw, Headers) else message.decode_headers(raw)
        if 0 < (due := float(headers.raw(DUE) or 0)) < math.inf:
            return due
    return message.timestamp
