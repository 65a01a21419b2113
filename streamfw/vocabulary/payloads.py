"""Checks the argument of `publish_many` and similar methods, to catch one payload that is given instead of many.

For example, ``publish_many("orders", {"id": 1})`` would publish the key "id" as a message.
"""

from __future__ import annotations

import inspect
import logging
from collections.abc import AsyncIterable, Iterable, Mapping
from functools import lru_cache

logger = logging.getLogger("streamfw")


def check_payloads(method: str, name: object, payloads: object) -> None:
    """Check the payloads that `method` is about to publish to `name`. Raises `TypeError` if they cannot be iterated.

    A single payload that can be iterated, such as a dict, only gets a warning. A program may really mean its parts.
    """
    if not isinstance(name, str):  # The arguments may be swapped. The later check of the name explains that.
        return
    call = f"{method} to {name!r}"
    type_name = type(payloads).__name__
    if not isinstance(payloads, Iterable) and not hasattr(type(payloads), "__getitem__"):
        raise TypeError(f"{call} takes a list or another iterable of payloads, not {type_name}: {_remedy(payloads)}")
    if (part_name := _part_name_if_single(payloads)) is not None:
        _warn_once(call, type_name, part_name)


def _remedy(payloads: object) -> str:
    if isinstance(payloads, AsyncIterable):
        return "collect them first, with [one async for one in payloads]"
    if inspect.isawaitable(payloads):
        return "await the call that returns them"
    return "for one message, write [payload], or call publish()"


def _part_name_if_single(payloads: object) -> str | None:
    """If `payloads` looks like one payload, return the name of the parts that iterating it yields."""
    if isinstance(payloads, Mapping):
        return "key"
    if isinstance(payloads, str):
        return "character"
    if isinstance(payloads, bytes | bytearray | memoryview):
        return "byte"
    is_named_tuple = isinstance(payloads, tuple) and hasattr(payloads, "_fields")
    # A model of pydantic yields its fields, unless its class has an `__iter__` of its own, as a list of models may.
    iteration = getattr(type(payloads), "__iter__", None)
    is_model = getattr(iteration, "__module__", None) in ("pydantic.main", "pydantic.v1.main")
    return "field" if is_named_tuple or is_model else None


@lru_cache(maxsize=256)
def _warn_once(call: str, type_name: str, part_name: str) -> None:
    """Log the warning. The cache makes that happen only once for the same arguments."""
    logger.warning(
        "%s got one %s instead of a list of payloads, so each %s of it becomes a message (logged once). For one "
        "message, write [payload], or call publish(). If you mean the %ss, write list(..) around it",
        call,
        type_name,
        part_name,
        part_name,
    )
