"""Recognises parameters that only FastStream can fill, without importing it, and names what replaces them."""

from __future__ import annotations

import inspect
import logging
from collections.abc import Iterator
from typing import Any, Final, get_args

_MESSAGE: Final = "take streamfw's Message instead"
_STATE: Final = "yield the value in the app's lifespan, and take Annotated[<its type>, State]"
_PUBLISHER: Final = 'take Annotated[Publisher[...], "a name"] instead'
_INSTEAD: Final = {  # by the first part of a name in FastStream's context
    "message": _MESSAGE,
    "logger": "use logging.getLogger(__name__) instead",
    "broker": _PUBLISHER,
    "handler_": "streamfw keeps its consumers to itself; Message has the facts of a delivery",
}
_OTHERWISE: Final = f"{_STATE}; Message has the facts of a delivery"


def reads_context(function: object) -> str | None:
    """Return the name that a provider looks up, if it is the ``Context(..)`` of FastStream's FastAPI integration."""
    if inspect.isfunction(function) and _is_theirs(function) and function.__name__ == "solve_context":
        return str(inspect.getclosurevars(function).nonlocals.get("name", ""))
    return None


def _replacement(name: str) -> str:
    """Return the advice for a name in FastStream's context."""
    if name.startswith("message.headers."):
        return 'take Annotated[str, Header("..")] with the Header of streamfw, or Message'
    return _INSTEAD.get(name.partition(".")[0], _OTHERWISE)


def faststream_mistake(name: str, hint: object, default: object = None) -> str | None:
    """Return the error for a parameter that has a marker or a class of FastStream, or None."""
    advice = _advice(name, hint, default)
    if advice is None and hint is logging.Logger:
        advice = _INSTEAD["logger"]
    return advice and f"parameter {name!r}: only FastStream can fill it: {advice}"


def _advice(name: str, hint: object, default: object) -> str | None:
    parts: list[Any] = [default, *_parts(hint)]
    for part in parts:
        if (read := reads_context(getattr(part, "dependency", None))) is not None:
            return _replacement(read)
        if _is_theirs(type(part)) and hasattr(part, "prefix"):
            return _replacement(f"{part.prefix}{part.name or name}")
    for kind in filter(_is_their_class, parts):
        bases = {base.__name__ for base in kind.__mro__}
        if "StreamMessage" in bases:
            return _MESSAGE
        return _PUBLISHER if "BrokerUsecase" in bases else _OTHERWISE
    return None


def _parts(hint: object) -> Iterator[Any]:
    yield hint
    for part in get_args(hint):
        yield from _parts(part)


def _is_their_class(part: object) -> bool:
    return isinstance(part, type) and any(map(_is_theirs, part.__mro__))


def _is_theirs(thing: object) -> bool:
    return str(getattr(thing, "__module__", "")).startswith("faststream")
