"""The type that a handler gives to rows, for every source of changes.

A source turns each column into a value that JSON has, or into the class that its field names. `RowType` builds the row
from those, so that the log of Postgres and the events of Debezium give equal rows.
"""

from __future__ import annotations

import dataclasses
import datetime as dt
import json
import types
from collections.abc import Callable, Collection, Mapping
from decimal import Decimal
from typing import (
    Annotated,
    Any,
    Final,
    NamedTuple,
    NotRequired,
    Required,
    TypeAlias,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

import msgspec

from streamfw.change import Change

from . import pydantic_bodies
from .frozen_time import current_class, decode_date
from .type_hints import without_none

Wanted: TypeAlias = frozenset[type]
"""The classes that a field and its elements may have. `list` stands for any sequence, and `dict` for any object."""
ANY: Final[Wanted] = frozenset()


class _TextOrList(frozenset[type]):
    """The classes of a field such as ``str | list[str]``. They equal those of ``list[str]``, which takes no text."""


def takes_text(wanted: Wanted) -> bool:
    """Return whether the field itself may be a `str`, and not only its elements."""
    return str in wanted and (list not in wanted or isinstance(wanted, _TextOrList))


class _Field(NamedTuple):
    wanted: Wanted
    required: bool = False
    columns: tuple[str, ...] = ()  # all that can fill it, if it has aliases
    is_computed: bool = False  # the type's own code may fill it


class RowType:
    """The rows in a handler's annotation: ``Order``, ``Change[Order]``, or either with ``| None``. Raises `TypeError`
    if rows cannot have this type."""

    def __init__(self, annotation: Any) -> None:
        bare = _bare(annotation)
        self.in_change = (get_origin(bare) or bare) is Change
        row = without_none((get_args(bare) or (dict[str, Any],))[0] if self.in_change else annotation)
        self.type = _bare(row)
        self.fields, self._others = _fields(self.type)
        found = pydantic_bodies.find(row)
        self.by_pydantic = found is not None
        self.build: Callable[[dict[str, Any]], Any]
        if found is not None and not found.ours:
            self.build = pydantic_bodies.lenient_validator(row)
        else:
            hook = decode_date if found is None else pydantic_bodies.validate_part(found)
            self.build = lambda values: msgspec.convert(values, row, strict=False, dec_hook=hook)

    def wanted(self, column: str) -> Wanted | None:
        """Return the classes for a column, or None if rows ignore it."""
        field = self.fields.get(column)
        return self._others if field is None else field.wanted

    def unfilled(self, columns: set[str], former: set[str]) -> list[str]:
        """Return the fields that none of `columns` fills. A field that the type may compute counts only if one of the
        `former` columns has filled it."""
        found: list[str] = []
        for name, field in self.fields.items():
            choices = field.columns or (name,)
            needs_column = not field.is_computed or not former.isdisjoint(choices)
            if needs_column and columns.isdisjoint(choices) and choices[0] not in found:
                found.append(choices[0])
        return found


def _bare(annotation: Any) -> Any:
    """Return a type without None, metadata and aliases."""
    annotation = without_none(annotation)
    if get_origin(annotation) in (Annotated, Required, NotRequired):
        return _bare(get_args(annotation)[0])
    inner = getattr(annotation, "__supertype__", None) or getattr(annotation, "__value__", None)
    return annotation if inner is None else _bare(inner)


def _fields(row: Any) -> tuple[dict[str, _Field], Wanted | None]:
    """Return the fields by column, and the classes for all other columns."""
    kind = get_origin(row) or row
    if pydantic_bodies.has_fields(kind):
        return _model_fields(kind)
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
        msgspec.json.Decoder(row)  # validates the annotations
        return {one.encode_name: _Field(_classes(one.type), one.required) for one in msgspec.structs.fields(row)}, None
    if not _has_fields(kind):
        return {}, _classes(get_args(row)[1]) if kind in (dict, Mapping) and get_args(row) else ANY
    required = {one.name for one in getattr(_info(row), "fields", ()) if one.required}
    hints = get_type_hints(kind)
    given = {one.name for one in dataclasses.fields(kind) if one.init} if dataclasses.is_dataclass(kind) else set(hints)
    return {
        name: _Field(_classes(hint), name in required, is_computed=name not in given) for name, hint in hints.items()
    }, None


def _info(row: Any) -> object:
    from msgspec import inspect

    return None if pydantic_bodies.find(row) else inspect.type_info(row)


def _model_fields(model: Any) -> tuple[dict[str, _Field], Wanted | None]:
    config = pydantic_bodies.config_of(model)
    by_name = config.get("populate_by_name") or config.get("validate_by_name")
    is_open = pydantic_bodies.takes_any_input(model)
    fields = {}
    for name, field in (getattr(model, "model_fields", None) or model.__pydantic_fields__).items():
        wanted = _classes(field.annotation)
        if is_open or _has_early_validator(model, name) or _parses_input(field.rebuild_annotation()):
            wanted = _TextOrList(wanted)  # the model's own code may split or parse a text
        alias = field.validation_alias or name
        choices = [*getattr(alias, "choices", [alias]), *([name] if by_name and alias != name else [])]
        columns = tuple(choice if isinstance(choice, str) else choice.path[0] for choice in choices)
        for choice in choices:
            if isinstance(choice, str):
                required = field.is_required() and len(choices) == 1 and not is_open
                fields[choice] = _Field(wanted, required, columns, is_open)
            else:  # a path into a column
                fields[choice.path[0]] = _Field(frozenset({dict}), False, columns, is_open)
    return fields, ANY if is_open or config.get("extra") == "allow" else None


def _has_early_validator(model: Any, name: str) -> bool:
    """Return whether a method of a pydantic model gets the value of the field `name` before pydantic checks it."""
    decorators = model.__pydantic_decorators__
    validators = (*decorators.field_validators.values(), *decorators.validators.values())
    return any(one.info.mode != "after" and {name, "*"} & set(one.info.fields) for one in validators)


def _parses_input(annotation: Any, depth: int = 0) -> bool:
    """Return whether an annotation has metadata of pydantic that gets a value before pydantic checks it."""
    if type(annotation).__name__ in ("BeforeValidator", "WrapValidator", "PlainValidator", "Json"):
        return True
    members = get_args(getattr(annotation, "__value__", annotation)) if depth < 8 else ()
    return any(_parses_input(one, depth + 1) for one in members)


def _has_fields(kind: Any) -> bool:
    marks = ("__struct_fields__", "__required_keys__", "__attrs_attrs__", "__pydantic_validator__")
    return dataclasses.is_dataclass(kind) or any(hasattr(kind, mark) for mark in marks)


def _classes(annotation: Any, depth: int = 0) -> Wanted:
    bare = _bare(annotation)
    kind = get_origin(bare) or bare
    members = get_args(bare) if depth < 8 else ()  # An alias may contain itself.
    parts = [_classes(one, depth + 1) for one in members]
    inner = ANY.union(*parts)
    if kind in (Union, types.UnionType):
        if list in inner and any(map(takes_text, parts)):
            return _TextOrList(inner)
        return inner
    if not isinstance(kind, type) or kind in (Any, object, types.NoneType, msgspec.UnsetType):
        return ANY
    if issubclass(kind, Mapping) or _has_fields(kind):
        return frozenset({dict})
    if issubclass(kind, Collection) and not issubclass(kind, str | bytes | bytearray):
        return inner | {list}
    if kind.__module__ == "pydantic.types" and kind.__name__.endswith(("Date", "Datetime")):  # such as PastDate
        return frozenset({dt.date if kind.__name__.endswith("Date") else dt.datetime})
    return frozenset({current_class(kind)})


def decimal_of(text: str) -> Decimal:
    """Return a number that Postgres can have. Raises `ValueError`, because the digits of others may fill the memory."""
    try:
        if -16_384 < (number := Decimal(text)).adjusted() < 131_072:
            return number
    except ArithmeticError:
        pass
    raise ValueError(f"{text!r:.40} is no number in the range of Postgres")


def number_value(text: str, wanted: Wanted) -> str | int:
    """Return a decimal number for a field. msgspec would make an `int` by way of a `float`, which rounds."""
    if int not in wanted or str in wanted or Decimal in wanted:
        return text
    number = decimal_of(text)
    if number.is_finite() and number == number.to_integral_value():
        return int(number)
    if float in wanted:
        return text
    raise ValueError(f"{text:.40} is no integer: make the field a Decimal")


def json_value(text: str | bytes, wanted: Wanted = ANY) -> Any:
    """Return the value of a JSON column. A number that a `float` would round is a `Decimal`. A `str` field gets the
    JSON itself, unless that is a string or null. Raises `ValueError`."""
    try:
        try:
            value = _decode(text)
        except msgspec.DecodeError:  # Postgres allows half a surrogate pair, and integers of any length
            value = json.loads(text, parse_float=_fraction, parse_int=_integer)
    except RecursionError:
        if wanted != {str}:
            raise ValueError("its JSON is nested too deeply for Python") from None
        value = []
    except ArithmeticError:
        raise ValueError("its JSON has a number with an exponent of more than 18 digits") from None
    if len(wanted) == 1 and str in wanted and not isinstance(value, str | None):
        return text if isinstance(text, str) else text.decode()
    return value


def _fraction(text: str) -> float | Decimal:
    value = float(text)
    shortest = repr(value)
    return value if shortest == text or Decimal(shortest) == Decimal(text) else Decimal(text)


def _integer(text: str) -> int | Decimal:
    try:
        return int(text)
    except ValueError:  # Python refuses to read or print so many digits
        return Decimal(text)


_decode: Final = msgspec.json.Decoder(float_hook=_fraction).decode
