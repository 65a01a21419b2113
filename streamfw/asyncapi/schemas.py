"""JSON Schemas of annotations, in the dialect of AsyncAPI (draft 7), with shared definitions.

The library that decodes a type also describes it: msgspec or pydantic. Each annotation is described alone, and equal
definitions are merged. So two classes may have one name, and a model may be read in another form than it is written.
"""

from __future__ import annotations

import json
import logging
import re
import types
from collections.abc import Callable, Collection
from functools import partial
from typing import Annotated, Final, get_args, get_origin

import msgspec

from streamfw.codec import pydantic_bodies
from streamfw.codec.type_hints import parts_of
from streamfw.message import Message

from .refinements import Json, pydantic_generator, refine

__all__ = ["BINARY", "Json", "Schemas", "free_key", "msgspec_problem"]

log = logging.getLogger("streamfw")

BINARY: Final[Json] = {"type": "string", "format": "binary"}
_LOCAL: Final = "#/$defs/"
_SHARED: Final = "#/components/schemas/"
_NESTED: Final = frozenset(
    {"items", "additionalItems", "contains", "additionalProperties", "propertyNames", "contentSchema"}
    | {"anyOf", "oneOf", "allOf", "not", "if", "then", "else"}
)
# A default may come from the environment or the clock. AsyncAPI's discriminator means inheritance; the tags remain.
_LEFT_OUT: Final = frozenset({"default", "discriminator", "$defs"})


def msgspec_problem() -> str | None:
    """Return what is wrong if msgspec is older than the extra ``asyncapi`` asks for."""
    if tuple(map(int, msgspec.__version__.split(".")[:2])) >= (0, 23):
        return None
    return (
        f"AsyncAPI needs msgspec 0.23 or later, because the schemas of {msgspec.__version__} hide breaking changes; "
        "install it with: pip install 'streamfw[asyncapi]'"
    )


def free_key(name: str, taken: Collection[str]) -> str:
    """Return a key like `name` that AsyncAPI allows and that is not taken."""
    key = re.sub(r"[^A-Za-z0-9._-]+", "_", name).strip("_") or "unnamed"
    plain = key
    number = 1
    while key in taken:
        number += 1
        key = f"{plain}_{number}"
    return key


class Schemas:
    """Describes annotations. `definitions` has the schemas that the descriptions refer to."""

    def __init__(self) -> None:
        if problem := msgspec_problem():
            log.warning("%s", problem)
        self.definitions: dict[str, Json] = {}
        self._keys: dict[str, str] = {}  # by fingerprint

    def of(self, annotation: object, where: str, *, sent: bool) -> Json:
        """Return the schema of a body or header. A type without a schema is logged, and allows any value."""
        bare = get_args(annotation)[0] if get_origin(annotation) is Annotated else annotation
        if [part for part in parts_of(bare) if part is not type(None)] in ([bytes], [bytearray], [memoryview]):
            return dict(BINARY)
        if annotation is Message:
            return {}
        try:
            return self._described(annotation, sent)
        except Exception as error:  # pydantic's own errors, and any of a class that describes itself
            reason = str(error).partition("\n")[0]
            log.warning("%s: the document allows any value, because its type has no schema: %s", where, reason)
            return {}

    def _described(self, annotation: object, sent: bool) -> Json:
        found = pydantic_bodies.find(annotation)
        if found is not None and not found.ours:
            adapter = pydantic_bodies.adapter(types.GenericAlias(list, annotation))  # a model alone gets no definition
            whole = adapter.json_schema(
                by_alias=True, schema_generator=pydantic_generator(), mode="serialization" if sent else "validation"
            )
            return self._merged(whole["items"], whole.get("$defs", {}), sent)
        schema = msgspec.json.schema(annotation, schema_hook=partial(self._foreign, sent))
        refine(annotation, schema)
        return self._merged(schema, schema.get("$defs", {}), sent)

    def _foreign(self, sent: bool, kind: type) -> Json:
        if kind is not object and pydantic_bodies.find(kind) is None:
            raise TypeError(f"{kind.__qualname__} is known neither to msgspec nor to pydantic")
        # msgspec takes an empty schema for none.
        return (kind is not object and self._described(kind, sent)) or {"title": kind.__name__}

    def _merged(self, schema: Json, local: dict[str, Json], sent: bool) -> Json:
        def refer(name: str) -> str:
            fingerprint = _fingerprint(name, local, sent)
            if fingerprint not in self._keys:
                key = free_key(local[name].get("title", name), self.definitions)
                self._keys[fingerprint] = key
                self.definitions[key] = {}  # taken, also for the definitions that it refers to
                self.definitions[key] = _draft_7(local[name], refer, sent)
            return _SHARED + self._keys[fingerprint]

        return _draft_7(schema, refer, sent)


def _fingerprint(name: str, local: dict[str, Json], sent: bool) -> str:
    """Return a text that is equal for equal definitions, whatever keys their library has given them."""
    reached = [name]

    def number(other: str) -> str:
        if other not in reached:
            reached.append(other)
        return str(reached.index(other))

    return json.dumps([_draft_7(local[one], number, sent) for one in reached], default=str)  # it grows meanwhile


def _draft_7(schema: Json, refer: Callable[[str], str], sent: bool) -> Json:
    """Translate a schema from draft 2020-12. `refer` returns the reference to a local definition."""

    def nested(value: object) -> object:
        if isinstance(value, list):
            return [nested(one) for one in value]
        return _draft_7(value, refer, sent) if isinstance(value, dict) else value

    renamed = {"prefixItems": "items", "items": "additionalItems"} if "prefixItems" in schema else {}
    result: Json = {}
    for keyword, value in schema.items():
        keyword = renamed.get(keyword, keyword)
        if keyword in ("properties", "patternProperties"):
            result[keyword] = {name: nested(one) for name, one in value.items()}
        elif keyword in _NESTED:
            result[keyword] = nested(value)
        elif keyword == "$ref" and value.startswith(_LOCAL):
            result[keyword] = refer(value.removeprefix(_LOCAL))
        elif keyword not in _LEFT_OUT:
            result[keyword] = value
    if not sent and "oneOf" in schema and isinstance(tag := schema.get("discriminator"), dict):
        result["required"] = [tag["propertyName"]]  # pydantic needs the tag, even if it has a default
    if "$ref" in result and len(result) > 1:  # draft 7 ignores everything beside a reference
        result["allOf"] = [{"$ref": result.pop("$ref")}]
    return result
