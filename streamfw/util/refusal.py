"""Replaces Python's error for a missing method, such as ``__enter__``, by a text with a remedy."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, NoReturn, Self, TypeGuard, TypeVar

__all__ = ["Refusal", "is_callable", "only_refuses"]

F = TypeVar("F")
_ONLY_REFUSES: Final = "__streamfw_only_refuses__"


class _WrongUse(TypeError, AttributeError):
    """A `TypeError` like Python's own. As an `AttributeError`, it makes `hasattr` answer False."""


class Refusal:
    """Takes the place of a method that a class does not support: ``__enter__ = Refusal("..")``.

    Assign it under ``if not TYPE_CHECKING:``, so that type checkers still report the wrong use.
    """

    def __init__(self, text: str) -> None:
        self._text = text

    def __get__(self, instance: object, owner: type | None = None) -> Self:
        if instance is not None:
            raise _WrongUse(self._text)
        return self

    def __call__(self, *arguments: object) -> NoReturn:
        """`ExitStack` takes the method from the class, and then calls it."""
        raise _WrongUse(self._text)


def only_refuses(method: F) -> F:
    """Mark a ``__call__`` that exists only to raise an error with a remedy."""
    setattr(method, _ONLY_REFUSES, True)
    return method


def is_callable(value: object) -> TypeGuard[Callable[..., Any]]:
    """Like `callable`, but False for an object whose ``__call__`` only refuses."""
    return callable(value) and not hasattr(type(value).__call__, _ONLY_REFUSES)
