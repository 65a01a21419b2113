"""Questions about type annotations."""

from __future__ import annotations

import types
from typing import Annotated, Any, Union, get_args, get_origin

__all__ = ["parts_of", "unmarked", "without_none"]


def parts_of(annotation: object) -> tuple[Any, ...]:
    """Return the members of a union, or the annotation alone."""
    return get_args(annotation) if get_origin(annotation) in (types.UnionType, Union) else (annotation,)


def unmarked(hint: Any) -> tuple[Any, tuple[Any, ...]]:
    """Return the type and the markers of an annotation. ``Annotated[T, m] | None`` means the same as ``Annotated[T |
    None, m]``."""
    if get_origin(hint) is Annotated:
        return get_args(hint)[0], get_args(hint)[1:]
    for part in parts_of(hint):
        if get_origin(part) is Annotated:
            return get_args(part)[0] | None, get_args(part)[1:]
    return hint, ()


def without_none(annotation: Any) -> Any:
    """Return ``X`` for ``X | None``, and any other annotation as it is."""
    if get_origin(annotation) in (types.UnionType, Union):
        some = [one for one in get_args(annotation) if one is not type(None)]
        return some[0] if len(some) == 1 else annotation
    return annotation
