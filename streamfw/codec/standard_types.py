"""The types of the standard library that pydantic knows and msgspec does not, such as `Path` and `IPv4Address`.

Outside of pydantic's classes, msgspec's hook lets pydantic decode only these values. So such a field does not change
how the other fields of its dataclass are written or validated.
"""

import re
from collections import deque
from collections.abc import Callable
from typing import Any, Final, TypeAlias, get_origin

import msgspec

from .frozen_time import decode_date
from .pydantic_bodies import AnnotationParts, lenient_validator, pydantic_dec_hook, walk_annotation

DecodeHook: TypeAlias = Callable[[Any, Any], object]

# The classes are listed by name, so that a program without them need not import their modules.
_WRITTEN_AS_TEXT: Final = {
    "builtins": {"complex"},
    "fractions": {"Fraction"},
    "ipaddress": {"IPv4Address", "IPv4Interface", "IPv4Network", "IPv6Address", "IPv6Interface", "IPv6Network"},
    "pathlib": {"Path", "PosixPath", "WindowsPath", "PurePath", "PurePosixPath", "PureWindowsPath"},
    "zoneinfo": {"ZoneInfo"},
}
_OTHERS: Final = {
    "collections": {"Counter", "OrderedDict", "defaultdict", "deque"},
    "collections.abc": {"Hashable"},
    "os": {"PathLike"},
    "re": {"Pattern"},
}


def _is_among(cls: object, names_by_module: dict[str, set[str]]) -> bool:
    return isinstance(cls, type) and cls.__name__ in names_by_module.get(cls.__module__, ())


def is_standard_type(annotation: object) -> bool:
    """Return whether an annotation is one of these types, such as `Path` or ``deque[int]``."""
    cls = get_origin(annotation) or annotation
    return _is_among(cls, _WRITTEN_AS_TEXT) or _is_among(cls, _OTHERS)


def standard_types_in(annotation: object) -> list[object]:
    """Return these types in an annotation, with their arguments."""
    return list(filter(is_standard_type, walk_annotation(annotation, is_leaf=is_standard_type, into_new_types=True)))


def check_standard_types(annotation: object) -> None:
    """Raise `TypeError` if pydantic is missing, or cannot read one of these types in an annotation."""
    for standard_type in standard_types_in(annotation):
        has_variables = getattr(standard_type, "__parameters__", ())
        # pydantic would read msgspec's Base64 as text, and would ignore its constraints.
        parts = walk_annotation(standard_type, into_new_types=True)
        needs_msgspec = any(part is bytes or isinstance(part, msgspec.Meta) for part in parts)
        if has_variables or needs_msgspec:
            raise TypeError(f"{standard_type} works only in a pydantic model: use one, or a list or a dict")
        lenient_validator(standard_type)


def decode_hook(parts: AnnotationParts | None) -> DecodeHook:
    """Return msgspec's hook for an annotation with these parts of pydantic. It also decodes the standard types.

    It always handles the fake dates of freezegun, because msgspec remembers a class's annotations as it first saw them.
    """
    decode_other = decode_date if parts is None else pydantic_dec_hook(parts)
    # A type may not be hashable. So the key is its `id`, and the value keeps the type alive.
    validators: dict[int, tuple[object, Callable[[object], object]]] = {}

    def decode(cls: Any, value: object) -> object:
        if not is_standard_type(cls):
            return decode_other(cls, value)
        if type(value) is cls:  # a column's value, which the driver has converted
            return value
        if id(cls) not in validators:
            validators[id(cls)] = (cls, lenient_validator(cls))
        _, validate = validators[id(cls)]
        return validate(value)

    return decode


def plain_form(value: object) -> object:
    """Return a value of these types in a form that msgspec encodes. Return None for any other value."""
    if _is_among(type(value), _WRITTEN_AS_TEXT):
        return str(value)
    if isinstance(value, deque):
        return list(value)
    if isinstance(value, re.Pattern) and isinstance(value.pattern, str):
        has_further_flags = value.flags != re.compile(value.pattern).flags
        return None if has_further_flags else value.pattern
    return None
