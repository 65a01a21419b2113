"""Adds to the schemas of msgspec and pydantic what their decoders demand and their schemas leave out.

Otherwise a `datetime` of msgspec, a `Decimal` of pydantic and the keys of ``dict[int, T]`` would look like any text.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from functools import cache
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from msgspec import inspect as info

if TYPE_CHECKING:
    from pydantic.json_schema import GenerateJsonSchema
    from pydantic_core import core_schema


Json: TypeAlias = dict[str, Any]
_ZONE: Final = "x-streamfw-timezone"
_DIGITS: Final = {"pattern": "^-?[0-9]+$"}
_KEYS: Final[Mapping[type, Json]] = {
    info.IntType: _DIGITS,
    info.UUIDType: {"format": "uuid"},
    info.DateType: {"format": "date"},
    info.DateTimeType: {"format": "date-time"},
    info.DecimalType: {"format": "decimal"},
}


def refine(annotation: object, root: Json) -> None:
    """Complete msgspec's schema of an annotation.

    msgspec allows a union one text, one array and one object, or several Structs with tags. So the type and the tag of
    a schema tell which member it describes.
    """
    ahead = [(info.type_info(annotation), root)]
    seen = set[tuple[int, int]]()
    while ahead:
        kind, schema = ahead.pop()
        if (id(kind), id(schema)) in seen:
            continue
        seen.add((id(kind), id(schema)))
        if isinstance(kind, info.Metadata):
            ahead.append((kind.type, schema))
        elif isinstance(kind, info.UnionType):
            ahead += [(member, schema) for member in kind.types]
        elif "anyOf" in schema:
            ahead += [(kind, option) for option in schema["anyOf"]]
        elif "$ref" in schema:
            ahead.append((kind, root.get("$defs", {}).get(schema["$ref"].removeprefix("#/$defs/"), {})))
        else:
            _complete(kind, schema)
            ahead += [(part, within) for part, within in _parts(kind, schema) if isinstance(within, dict)]


def _complete(kind: info.Type, schema: Json) -> None:
    if isinstance(kind, info.DateTimeType | info.TimeType) and schema.get("type") == "string":
        schema["format"] = "time" if isinstance(kind, info.TimeType) else "date-time"
        if kind.tz is not None:
            schema[_ZONE] = kind.tz
    elif isinstance(kind, info.DictType) and schema.get("type") == "object":
        schema.setdefault("additionalProperties", True)
        key = kind.key_type.type if isinstance(kind.key_type, info.Metadata) else kind.key_type
        if type(key) in _KEYS:
            schema.setdefault("propertyNames", _KEYS[type(key)])
    elif isinstance(kind, info.EnumType) and issubclass(kind.cls, enum.Flag) and "enum" in schema:
        del schema["enum"]  # flags can be combined
        schema["type"] = "integer"


def _parts(kind: info.Type, schema: Json) -> list[tuple[info.Type, object]]:
    """Return the types within a type, with their schemas. Nothing if the schema is that of another type."""
    items = schema.get("prefixItems", [])
    properties = schema.get("properties", {})
    if isinstance(kind, info.CollectionType):
        return [(kind.item_type, schema.get("items"))]
    if isinstance(kind, info.DictType):
        return [(kind.value_type, schema.get("additionalProperties"))]
    if isinstance(kind, info.TupleType):
        return list(zip(kind.item_types, items, strict=False))
    if not isinstance(kind, info.StructType | info.DataclassType | info.TypedDictType | info.NamedTupleType):
        return []
    if isinstance(kind, info.StructType) and kind.tag_field is not None:
        tag, *items = items or [properties.get(kind.tag_field)]
        if tag != {"enum": [kind.tag]}:
            return []
    if isinstance(kind, info.NamedTupleType) or (isinstance(kind, info.StructType) and kind.array_like):
        return [(field.type, item) for field, item in zip(kind.fields, items, strict=False)]
    return [(field.type, properties.get(field.encode_name)) for field in kind.fields]


@cache
def pydantic_generator() -> type[GenerateJsonSchema]:
    """Return the class that describes pydantic's types. Imports pydantic."""
    from pydantic.json_schema import GenerateJsonSchema

    class Generator(GenerateJsonSchema):
        def datetime_schema(self, schema: core_schema.DatetimeSchema) -> Json:
            zone = schema.get("tz_constraint")
            return super().datetime_schema(schema) | ({} if zone is None else {_ZONE: zone != "naive"})

        def decimal_schema(self, schema: core_schema.DecimalSchema) -> Json:
            found = super().decimal_schema(schema)
            for option in found.get("anyOf", [found]):
                if option.get("type") == "string":
                    option["format"] = "decimal"
            return found

        def dict_schema(self, schema: core_schema.DictSchema) -> Json:
            found = super().dict_schema(schema)
            if "patternProperties" not in found:
                found.setdefault("additionalProperties", True)
            keys = schema.get("keys_schema")
            return found | ({"propertyNames": _DIGITS} if keys is not None and keys["type"] == "int" else {})

    return Generator
