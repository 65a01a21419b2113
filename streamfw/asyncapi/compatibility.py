"""Compares two versions of a schema.

Theory of operation
    Every value that the writer's schema allows must fit the reader's. For messages that the app sends, the new version
    writes and the old one reads. For those that it receives, it is the other way round. A schema is split into its
    alternatives (members of unions, values of enums), and each one of the writer needs one of the reader. Constraints
    that cannot be ordered, such as two patterns, count as incompatible if they differ.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterator
from itertools import zip_longest
from typing import Final, TypeAlias

from msgspec import UNSET
from msgspec.structs import fields, replace

from .reading import Document, DocumentError, Schema

_Problem: TypeAlias = tuple[str, str]  # a path within the value, and a sentence
_ANY: Final = Schema()
_FIELDS: Final = fields(Schema)
_KEYWORDS: Final = {one.name: one.encode_name for one in _FIELDS}
_TYPES: Final[dict[type, str]] = {type(None): "null", bool: "boolean", int: "integer", float: "number", str: "string"}
_LIMITS: Final = (
    (1, ("minimum", "exclusive_minimum")),
    (-1, ("maximum", "exclusive_maximum")),
    *((1, (f"min_{what}",)) for what in ("length", "items", "properties")),
    *((-1, (f"max_{what}",)) for what in ("length", "items", "properties")),
)


class Comparison:
    """Compares schemas of two documents. `sent`: the app writes these values. Otherwise it reads them."""

    def __init__(self, old: Document, new: Document, *, sent: bool) -> None:
        self._sent = sent
        self._writing, self._reading = (new, old) if sent else (old, new)
        self._known: dict[tuple[int, int], list[_Problem]] = {}

    def problems(self, old: Schema, new: Schema, path: str) -> list[str]:
        """Return the breaking changes as sentences that begin with `path`."""
        found = self._fit(new, old) if self._sent else self._fit(old, new)
        return [f"{path}{within} {text}" for within, text in found]

    def _fit(self, writer: Schema, reader: Schema, path: str = "") -> list[_Problem]:
        writer = self._writing.resolved(writer)
        reader = self._reading.resolved(reader)
        pair = id(writer), id(reader)
        if pair not in self._known:
            self._known[pair] = []  # where a type contains itself, its other fields decide
            options = list(_alternatives(reader, self._reading))
            written = list(_alternatives(writer, self._writing))
            self._known[pair] = [each for one in written for each in self._fit_one(one, options, len(written) == 1)]
        return [(path + within, text) for within, text in self._known[pair]]

    def _fit_one(self, writer: Schema, options: list[Schema], alone: bool) -> list[_Problem]:
        similar = [one for one in options if _may_hold(one, writer)]
        if not (alone and len(options) == 1):
            similar = [one for one in similar if not self._other_tag(writer, one)]
        if similar:
            return min((list(self._constraints(writer, one)) for one in similar), key=len)
        if self._sent:
            return [("", f"may now be {_named([writer])} (before: {_named(options)})")]
        return [("", f"may no longer be {_named([writer])} (now: {_named(options)})")]

    def _other_tag(self, writer: Schema, reader: Schema) -> bool:
        """Return whether two objects are different members of a tagged union."""
        for name in writer.properties.keys() & reader.properties.keys():
            ours = [one.const for one in _alternatives(writer.properties[name], self._writing)]
            theirs = [one.const for one in _alternatives(reader.properties[name], self._reading)]
            if len(ours) == len(theirs) == 1 and UNSET not in (*ours, *theirs) and ours != theirs:
                return True
        return False

    def _constraints(self, writer: Schema, reader: Schema) -> Iterator[_Problem]:
        if _satisfies(writer.const, reader):
            return
        for sign, names in _LIMITS:
            if _tightness(writer, sign, names) < _tightness(reader, sign, names):
                yield self._changed(writer, reader, *names)
        for name in ("format", "timezone", "pattern", "content_encoding"):
            if getattr(reader, name) not in (None, getattr(writer, name)):
                yield self._changed(writer, reader, name)
        if reader.multiple_of and (not writer.multiple_of or writer.multiple_of % reader.multiple_of):
            yield self._changed(writer, reader, "multiple_of")
        if reader.type == "object":
            yield from self._fields(writer, reader)
        elif reader.type == "array":
            yield from self._items(writer.items or _ANY, reader.items or _ANY)

    def _changed(self, writer: Schema, reader: Schema, *names: str) -> _Problem:
        old, new = (
            ", ".join(f"{_KEYWORDS[n]} {getattr(one, n)}" for n in names if getattr(one, n) is not None)
            for one in ((reader, writer) if self._sent else (writer, reader))
        )
        return "", f"now has {new or f'no {_KEYWORDS[names[0]]}'} (before: {old or 'none'})"

    def _fields(self, writer: Schema, reader: Schema) -> Iterator[_Problem]:
        for name in {**reader.properties, **dict.fromkeys(reader.required), **writer.properties}:
            yield from self._field(name, writer, reader)
        if reader.additional_properties is False and writer.additional_properties is not False and not self._sent:
            yield "", "may no longer have unknown fields"
        if not writer.properties:  # a mapping
            yield from self._fit(_values(writer), _values(reader), ".*")
            yield from self._fit(writer.property_names or _ANY, reader.property_names or _ANY, ".<key>")
            if reader.pattern_properties and writer.pattern_properties.keys() != reader.pattern_properties.keys():
                yield ".<key>", "has another pattern"

    def _field(self, name: str, writer: Schema, reader: Schema) -> Iterator[_Problem]:
        """Yield the problems with the presence of one field, and then those with its value."""
        written = writer.properties.get(name)
        read = reader.properties.get(name)
        path = f".{name}"
        if self._sent and written is None:
            yield path, "is no longer sent"
        elif name in reader.required and name not in writer.required:
            yield path, "may now be missing" if self._sent else "is now required"

        writes_mapping = writer.additional_properties is True and not writer.properties
        if read is None and reader.additional_properties is False:
            yield path, "is new, and unknown fields were forbidden" if self._sent else "is now refused"
        elif written is not None:
            yield from self._fit(written, read or _values(reader), path)
        elif read is not None and (writes_mapping or _values(writer) is not _ANY):
            yield from self._fit(_values(writer), read, path)

    def _items(self, writer: Schema | list[Schema], reader: Schema | list[Schema]) -> Iterator[_Problem]:
        if isinstance(writer, Schema) and isinstance(reader, Schema):
            yield from self._fit(writer, reader, "[]")
            return
        ours = writer if isinstance(writer, list) else [writer] * len(reader if isinstance(reader, list) else ())
        theirs = reader if isinstance(reader, list) else [reader] * len(ours)
        for index, (one, other) in enumerate(zip_longest(ours, theirs)):
            if one is not None and other is not None:
                yield from self._fit(one, other, f"[{index}]")
            elif one is None and self._sent:
                yield f"[{index}]", "is no longer sent"


def _alternatives(schema: Schema, document: Document, depth: int = 0) -> Iterator[Schema]:
    """Yield schemas that each have one type or one value, or allow anything."""
    if depth > 50:
        raise DocumentError("a union contains itself")
    schema = document.resolved(schema)
    if members := schema.any_of or schema.one_of or schema.all_of[:1]:
        own = {one.name: getattr(schema, one.name) for one in _FIELDS if one.default is None}
        own = {name: value for name, value in own.items() if value is not None}  # these hold for every member
        for member in members:
            member = document.resolved(member)
            joined = replace(member, required=member.required + schema.required, **own)
            yield from _alternatives(joined, document, depth + 1)
    elif schema.enum is not None or schema.const is not UNSET:
        for value in [schema.const] if schema.enum is None else schema.enum:
            yield replace(schema, const=value, enum=None, type=_TYPES.get(type(value)))
    elif isinstance(schema.type, list):
        yield from (replace(schema, type=one) for one in schema.type)
    else:
        yield schema


def _may_hold(reader: Schema, writer: Schema) -> bool:
    if reader.const is not UNSET and reader.const != writer.const:
        return False
    return reader.type in (None, writer.type) or (writer.type, reader.type) == ("integer", "number")


def _satisfies(value: object, reader: Schema) -> bool:
    """Return whether one value, such as a member of an enum, is known to be within the reader's limits."""
    if isinstance(value, str) and not (reader.format or reader.pattern or reader.content_encoding):
        exact = Schema(min_length=len(value), max_length=len(value))
    elif isinstance(value, int) and not reader.multiple_of:
        exact = Schema(minimum=value, maximum=value)
    else:
        return False
    return all(_tightness(exact, sign, names) >= _tightness(reader, sign, names) for sign, names in _LIMITS)


def _tightness(schema: Schema, sign: int, names: tuple[str, ...]) -> tuple[float, int]:
    """Return a value that is larger for a stricter limit. The second of `names` is exclusive."""
    limits = [(sign * limit, rank) for rank, name in enumerate(names) if (limit := getattr(schema, name)) is not None]
    if schema.type == "integer":
        limits = [(math.floor(limit) + 1, 0) if exclusive else (limit, 0) for limit, exclusive in limits]
    return max(limits, default=(0 if names[0].startswith("min_") else -math.inf, 0))


def _values(schema: Schema) -> Schema:
    """Return the schema of the values of a mapping."""
    if isinstance(schema.additional_properties, Schema):
        return schema.additional_properties
    return next(iter(schema.pattern_properties.values()), _ANY)


def _named(options: list[Schema]) -> str:
    def name(one: Schema) -> str:
        if one.const is not UNSET:
            return json.dumps(one.const, ensure_ascii=False, default=str)
        return (one.properties and one.title) or str(one.type or "any value")

    return " or ".join(dict.fromkeys(map(name, options)))
