"""Checks options against their annotations, which state their ranges and choices.

An option such as ``pool_size: Annotated[int, Meta(ge=1, le=1000)]`` needs no check of its own. msgspec judges the
value, and `requirement_of` puts the annotation into words. Where those words would not help, as for a pattern, give
`Meta` a ``description`` that ends with "is needed" or "are needed".
"""

from collections.abc import Iterator
from decimal import Decimal
from functools import cache
from types import NoneType, UnionType
from typing import Annotated, Literal, get_args, get_origin

import msgspec
from msgspec import Meta

from streamfw.util.aliases import without_aliases
from streamfw.util.remedies import seconds_remedy

Count = Annotated[int, Meta(ge=1)]
Seconds = Annotated[float, Meta(ge=0, lt=10**9, description="a number of seconds, zero or more, is needed")]

_TYPES_IN_WORDS = {bool: "True or False", int: "a whole number", float: "a number", str: "text"}


def option_mistakes(options: msgspec.Struct) -> list[str]:
    """Return a sentence for each number, boolean or choice in `options` that its annotation does not allow.

    Ranges are written as ``Annotated[int, msgspec.Meta(ge=1, le=100)]``, and choices as a `Literal`.
    """
    return [f"{name}={value!r}: {requirement}" for name, value, requirement in wrong_options(options)]


def source_mistakes(source: msgspec.Struct) -> list[str]:
    """Like `option_mistakes`, for an object that a user has written, as in ``Queue(lease=0): ..``."""
    return [f"{type(source).__name__}({name}={value!r}): {need}" for name, value, need in wrong_options(source)]


def wrong_options(options: msgspec.Struct) -> Iterator[tuple[str, object, str]]:
    """Yield the name, the value and the requirement of each wrong option.

    Each field is converted by itself, because msgspec stops at the first error.
    """
    for name, default, annotation in _checked_fields(type(options)):
        value = getattr(options, name)
        if value is not default and not is_allowed(value, annotation):
            yield name, value, requirement_of(annotation, value)


def is_allowed(value: object, annotation: object) -> bool:
    """Return whether `value` can be used, unconverted, as an option with this annotation."""
    return _objection_to(value, annotation) is None


def _objection_to(value: object, annotation: object) -> str | None:
    if isinstance(value, Decimal):  # msgspec would convert it, but it cannot be added to a time
        return "a Decimal is not allowed"
    try:
        # msgspec refuses subclasses of float, such as numpy's.
        msgspec.convert(float(value) if isinstance(value, float) else value, annotation)
    except (msgspec.ValidationError, UnicodeError) as error:
        return str(error)
    return None


def requirement_of(annotation: object, value: object) -> str:
    """Return what an option needs instead of `value`, such as "a whole number from 1 to 16 is needed"."""
    if choices := choices_of(annotation):
        return f"one of {', '.join(map(str, choices))} is needed"
    member = _members_of(annotation)[0]
    base, *markers = get_args(member) or (member, Meta())
    remedy = seconds_remedy(value) if base is float else ""
    match markers:
        case [Meta(description=str(description))]:
            return f"{description}{remedy}"
        case [meta] if base in _TYPES_IN_WORDS and meta == Meta():
            return f"{_TYPES_IN_WORDS[base]} is needed{remedy}"
        case [Meta(ge=int() | float() as low, le=high, lt=None, multiple_of=None)]:
            bounds = f"of at least {low}" if high is None else f"from {low} to {high}"
            return f"{_TYPES_IN_WORDS[base]} {bounds} is needed{remedy}"
    return f"{_objection_to(value, annotation)}{remedy}"


def choices_of(annotation: object) -> list[str]:
    """Return the choices of a `Literal`, or of a union with one. The list is empty for other types."""
    literals = [member for member in _members_of(annotation) if get_origin(member) is Literal]
    return [choice for literal in literals for choice in get_args(literal)]


def _is_checked(annotation: object) -> bool:
    """Return whether this module judges such an option. Objects, functions and free text have their own checks."""
    members = _members_of(annotation)
    return len(members) == 1 and (members[0] in (bool, int, float) or get_origin(members[0]) in (Literal, Annotated))


def _members_of(annotation: object) -> list[object]:
    """Return the types of a union without None, or the one type."""
    members = get_args(annotation) if isinstance(annotation, UnionType) else (annotation,)
    return [member for member in members if member is not NoneType]


@cache
def _checked_fields(options: type[msgspec.Struct]) -> list[tuple[str, object, object]]:
    """Return the name, the default and the annotation of each field that this module judges."""
    fields = [(field.name, field.default, without_aliases(field.type)) for field in msgspec.structs.fields(options)]
    return [(name, default, annotation) for name, default, annotation in fields if _is_checked(annotation)]
