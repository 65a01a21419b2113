"""Reads the bindings of a source object, without importing its broker."""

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
    """Return the bindings of a queue or stream of RabbitMQ."""
    if not (hasattr(source, "exchange") and hasattr(source, "bind")):
        return ()
    queue = as_queue() if callable(as_queue := getattr(source, "queue", None)) else source
    found: Sequence[_Binding] = getattr(queue, "bindings", tuple)()
    return found
