"""Reads the value of a parameter that is marked with `Header`, and converts it to the parameter's type."""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Any, get_args

import msgspec

from streamfw.codec.frozen_time import decode_date
from streamfw.codec.pydantic_bodies import adapter, complaint, find, is_mark
from streamfw.errors import ArgumentError
from streamfw.message import Headers


def constrained(kind: Any, markers: tuple[Any, ...]) -> Any:
    """Return the type with those markers that limit its values, such as ``Field(gt=0)`` or ``msgspec.Meta(gt=0)``."""
    limits = tuple(marker for marker in markers if isinstance(marker, msgspec.Meta) or is_mark(marker))
    return Annotated[(kind, *limits)] if limits else kind


def header_getter(
    name: str, kind: Any, optional: bool, default: Any, if_binary: str = "annotate it as bytes"
) -> Callable[[Headers], Any]:
    """Return a function that reads the header `name` as `kind`. It raises `ArgumentError` for a wrong or missing value.

    An `optional` header that is missing has the value `default`. `if_binary` is the advice for one that is no text.
    """
    convert: Callable[[Headers], Any] | None = None
    kinds = {one for one in get_args(kind) or (kind,) if one is not type(None)}
    if kinds == {bytes}:
        convert = lambda headers: headers.raw(name)  # noqa: E731
    elif kinds != {str}:
        convert = _by_pydantic(name, kind) or (
            lambda headers: msgspec.convert(_text(headers, name), kind, strict=False, dec_hook=decode_date)
        )

    def get(headers: Headers) -> Any:
        # This runs per message, and `Headers.raw` costs three times as much as this loop. The last of several values
        # counts, but a reversed loop would have to create an iterator.
        found = None
        for key, value in headers.pairs:
            if key == name:
                found = value
        if found is None:
            if optional:
                return default
            raise ArgumentError(f"header {name!r} is missing")
        try:
            return found.decode() if convert is None else convert(headers)
        except UnicodeDecodeError:
            raise ArgumentError(f"header {name!r} is not UTF-8: {found[:40]!r}; {if_binary}") from None
        except msgspec.ValidationError as error:
            raise ArgumentError(f"header {name!r}: {error}") from None

    return get


def _text(headers: Headers, name: str) -> str:
    """Return the header's text. Raises `UnicodeDecodeError`."""
    return (headers.raw(name) or b"").decode()


def _by_pydantic(name: str, kind: Any) -> Callable[[Headers], Any] | None:
    if find(kind) is None:
        return None
    validate = adapter(kind).validate_strings

    def convert(headers: Headers) -> Any:
        text = _text(headers, name)
        try:
            return validate(text)
        except ValueError as error:
            raise ArgumentError(f"header {name!r}: {complaint(error)}") from None

    return convert
