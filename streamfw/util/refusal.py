"""Replaces Python's error for a missing special method, such as ``__enter__``, by a text with a remedy."""

from __future__ import annotations

from typing import NoReturn, Self

__all__ = ["Refusal"]


class _WrongUse(TypeError, AttributeError):
    """A `TypeError` like Python's own. As an `AttributeError`, it makes `hasattr` answer False."""


class Refusal:
    """Stands in a class for a special method that the class does not support: ``__enter__ = Refusal("..")``.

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
