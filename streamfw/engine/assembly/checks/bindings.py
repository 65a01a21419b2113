"""Reads the bindings of a RabbitMQ source object, for the build's checks and for AsyncAPI.

The core must not import a back end, so it recognizes such an object by its attributes.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol


class Exchange(Protocol):
    """An exchange of RabbitMQ."""

    name: str
    type: str
    durable: bool
    auto_delete: bool


class _Binding(Protocol):
    exchange: Exchange
    key: str


def bindings_of(source: object) -> Sequence[_Binding]:
    """Return the bindings of a queue or stream of RabbitMQ. Other sources have none."""
    if not (hasattr(source, "exchange") and hasattr(source, "bind")):
        return ()
    # An object with a method `queue` has its bindings on that queue.
    queue = as_queue() if callable(as_queue := getattr(source, "queue", None)) else source
    bindings: Sequence[_Binding] = getattr(queue, "bindings", tuple)()  # `tuple()` stands in for a missing method
    return bindings
