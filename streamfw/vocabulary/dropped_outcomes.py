"""A mark that nothing reads any more."""

from typing import TypeVar

_F = TypeVar("_F")


def stores_result(layer: _F) -> _F:
    """Return `layer`."""
    return layer
