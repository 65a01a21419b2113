"""Replaces Python's error for a missing method, such as ``__enter__``, by a text with a remedy."""

from contextlib import suppress
from typing import NoReturn


class _WrongUse(TypeError, AttributeError):
    """A `TypeError` like Python's own. As an `AttributeError`, it makes `hasattr` return False."""


class UnsupportedMethod:
    """Takes the place of a method that a class does not support: ``__enter__ = UnsupportedMethod("..")``.

    Assign it under ``if not TYPE_CHECKING:``, so that type checkers still report the wrong use. If a subclass
    also inherits the method from a mixin, the mixin's method is used.
    """

    def __init__(self, text: str) -> None:
        self._text = text

    def __set_name__(self, owner: type, name: str) -> None:
        self._owner = owner
        self._name = name

    def __get__(self, instance: object, owner: type | None = None) -> object:
        """Return a mixin's method if there is one.

        Otherwise raise `_WrongUse` if the method is read from an instance, and return this descriptor if it is read
        from the class.
        """
        # The classes that follow the owner in the method resolution order.
        later_classes = super(self._owner, owner if instance is None else instance)
        with suppress(AttributeError):
            return getattr(later_classes, self._name)
        if instance is not None:
            raise _WrongUse(self._text)
        return self

    def __call__(self, *arguments: object) -> NoReturn:
        """Raise the error. `ExitStack` takes the method from the class, and then calls it."""
        raise _WrongUse(self._text)
