"""Finds the fields that a pydantic model writes under a name that it does not read, so that their values are lost in
transit.

An example is ``user_id: int = Field(serialization_alias="userId")``. A publish writes ``userId``, but the subscriber's
validation looks for ``user_id``.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from streamfw.codec.pydantic_bodies import config_of, fields_of, find_pydantic_parts, models_in, takes_any_input

if TYPE_CHECKING:
    from pydantic.fields import FieldInfo


def unread_fields(body: object) -> Iterator[str]:
    """Yield a warning for each such field in the annotation of a body. A publish writes the fields by alias."""
    if find_pydantic_parts(body) is None:
        return  # msgspec encodes it, and ignores pydantic's aliases
    for model in models_in(body):
        decorators = getattr(model, "__pydantic_decorators__", None)  # a standard dataclass has none
        if decorators is not None and (takes_any_input(model) or decorators.model_serializers):
            continue  # its own code may rename the fields
        config = config_of(model)
        by_alias = config.get("validate_by_alias") is not False
        by_name = bool(config.get("populate_by_name") or config.get("validate_by_name") or not by_alias)
        for name, field in fields_of(model).items():
            written_name = field.serialization_alias or name
            # The paths at which validation looks for the field. Without an alias, that is always its name.
            read_paths = _aliases_of(field) if by_alias else []
            if by_name or not read_paths:
                read_paths.append([name])
            # It is read, or never written, or no argument.
            if [written_name] in read_paths or field.exclude or field.init is False:
                continue
            result = "the message becomes a dead letter" if field.is_required() else "the default arrives instead"
            remedy = f"write alias={written_name!r}, or add {written_name!r} to validation_alias=AliasChoices(..)"
            if written_name == name:
                remedy = "set populate_by_name=True, or write alias= instead of validation_alias="
            yield (
                f"{model.__name__} publishes its field {name!r} as {written_name!r}, but does not read that name, so "
                f"{result}: {remedy}"
            )


def _aliases_of(field: FieldInfo) -> list[list[object]]:
    """Return the paths at which a field is read. A plain alias is a path of one name."""
    alias = field.validation_alias
    if alias is None:
        return []
    choices = getattr(alias, "choices", [alias])
    return [getattr(choice, "path", [choice]) for choice in choices]
