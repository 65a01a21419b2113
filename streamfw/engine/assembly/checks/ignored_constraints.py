"""Finds constraints that are written as a default value, as in ``amount: int = Field(gt=0)``.

Only pydantic's own classes enforce such a constraint. In a handler's parameter, a Struct or a dataclass, it is only a
default value, so the handler would get the values that it is meant to exclude. The build refuses it.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator

import msgspec

from streamfw.codec.pydantic_bodies import classes_for_msgspec, is_pydantic_constraint
from streamfw.engine.assembly.compiled import Compiled
from streamfw.util.signatures import signature_of


def ignored_constraints(handler: Callable[..., object], compiled: Compiled) -> Iterator[str]:
    """Yield a refusal for each such parameter of a handler, and for each such field of its body."""
    for name, parameter in signature_of(handler).parameters.items():
        if name in compiled.arguments and _is_constraint(parameter.default):
            marker = "msgspec.Meta" if isinstance(parameter.default, msgspec.Meta) else "Field"
            yield _refusal(f"parameter {name!r}", name, marker)
    for cls in classes_for_msgspec(compiled.body):
        for name, default in _field_defaults(cls).items():
            if _is_constraint(default):
                yield _refusal(f"field {name!r} of {cls.__name__}", name, "msgspec.Meta")


def _field_defaults(cls: type) -> dict[str, object]:
    if issubclass(cls, msgspec.Struct):  # The defaults belong to the last fields.
        return dict(zip(reversed(cls.__struct_fields__), reversed(cls.__struct_defaults__), strict=False))
    if dataclasses.is_dataclass(cls):
        return {field.name: field.default for field in dataclasses.fields(cls)}
    return getattr(cls, "_field_defaults", {})  # those of a NamedTuple


def _is_constraint(default: object) -> bool:
    """Return whether a default value is a constraint.

    A ``Field`` with only a description has no metadata, and is none.
    """
    return isinstance(default, msgspec.Meta) or (
        is_pydantic_constraint(default) and bool(getattr(default, "metadata", None))
    )


def _refusal(subject: str, name: str, marker: str) -> str:
    return (
        f"{subject}: a constraint in a default value is not checked: write {name}: Annotated[<its type>, {marker}(..)]"
    )
