"""Lets a pydantic model read each field under the name with which it is published.

With ``dry_run: bool = Field(False, serialization_alias="dryRun")``, a publish writes ``dryRun``. But pydantic looks
only for ``dry_run``, so the handler would get the default. Such a *one-way* alias is correct beside foreign programs,
so neither the user's model nor the published body changes. The decoder gets a copy of the model's core schema instead,
in which the field has the written name as a further alias.

A *node* is a dict of that schema with a ``type``. A *path* is a list of keys and indexes at which a value is looked up.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias

from .private import PYDANTIC_VALIDATORS

if TYPE_CHECKING:
    from pydantic_core import SchemaValidator

_Node: TypeAlias = dict[str, Any]
_Path: TypeAlias = list[str | int]

_NODES_WITH_FIELDS: Final = ("model-fields", "dataclass-args", "typed-dict")
# The entries of a node that hold the user's values or concern serialization. They may look like nodes.
_OPAQUE_ENTRIES: Final = ("default", "expected", "members", "metadata", "serialization", "custom_error_context")


class _Field(NamedTuple):
    """A field of a model, dataclass or TypedDict, with the paths that pydantic reads and the names that are written."""

    name: str
    node: _Node
    read: list[_Path]
    written: list[str]

    @property
    def unread(self) -> list[str]:
        """The written names that pydantic does not look for."""
        return [name for name in self.written if [name] not in self.read]


def validator_of_written_names(schema: object) -> SchemaValidator | None:
    """Return a validator that also reads the written names, or None if the core schema reads them all already.

    Raises `TypeError` if the installed pydantic cannot build it.
    """
    if not any(_one_way_fields(node, config) for node, config in _nodes_in(schema, {})):
        return None
    if PYDANTIC_VALIDATORS.problem is not None:
        raise TypeError(PYDANTIC_VALIDATORS.problem)
    from pydantic_core import SchemaValidator

    definitions = {node["ref"]: node for node, _ in _nodes_in(schema, {}) if "ref" in node}
    # Without the last argument, pydantic would use each model's own validator instead of the changed schema.
    return SchemaValidator(_rewritten(schema, {}, definitions), {"hide_input_in_errors": True}, _use_prebuilt=False)


def _is_node(part: object) -> bool:
    return isinstance(part, dict) and isinstance(part.get("type"), str)


def _nodes_in(part: Any, config: _Node) -> Iterator[tuple[_Node, _Node]]:
    """Yield each node in a part of a schema, with the configuration that applies to it."""
    children = part if isinstance(part, list | tuple) else ()
    if _is_node(part):
        config = part.get("config", config)
        yield part, config
        children = [child for key, child in part.items() if key not in _OPAQUE_ENTRIES]
    elif isinstance(part, dict):
        children = list(part.values())
    for child in children:
        yield from _nodes_in(child, config)


def _fields_of(node: _Node, config: _Node) -> list[_Field]:
    """Return the fields of a node. Most nodes have none."""
    if node["type"] not in _NODES_WITH_FIELDS:
        return []
    by_name = node["fields"]
    if isinstance(by_name, list):
        by_name = {field["name"]: field for field in by_name}

    fields = []
    for name, field in by_name.items():
        read = []
        if config.get("validate_by_alias") is not False:
            read = _paths_of(field.get("validation_alias"))
        if not read or config.get("validate_by_name"):
            read.append([name])
        written = [field.get("serialization_alias", name)]
        # In a list, a dict or a Struct, msgspec encodes a dataclass or a TypedDict. It ignores pydantic's aliases.
        if node["type"] != "model-fields" and name not in written:
            written.append(name)
        if field.get("serialization_exclude") or field.get("init") is False:
            written = []
        fields.append(_Field(name, field, read, written))
    return fields


def _one_way_fields(node: _Node, config: _Node) -> list[_Field]:
    return [field for field in _fields_of(node, config) if field.unread]


def _paths_of(alias: Any) -> list[_Path]:
    """Return the paths of a ``validation_alias``, which is None, a name, a path, or a list of paths."""
    if alias is None:
        return []
    if isinstance(alias, str):
        return [[alias]]
    return list(alias) if isinstance(alias[0], list) else [alias]


def _rewritten(part: Any, config: _Node, definitions: Mapping[str, _Node]) -> Any:
    """Return a copy of a part of a schema, in which each field lists all its paths as its alias."""
    if type(part) in (list, tuple):
        return type(part)(_rewritten(child, config, definitions) for child in part)
    if not isinstance(part, dict):
        return part
    if not _is_node(part):
        return {key: _rewritten(child, config, definitions) for key, child in part.items()}

    config = part.get("config", config)
    node = dict(part)
    for key in node.keys() - _OPAQUE_ENTRIES:
        node[key] = _rewritten(node[key], config, definitions)
    if "config" in node:
        node["config"] = {**config, "validate_by_alias": True}
    fields = _fields_of(node, config)
    for field in fields:
        field.node["validation_alias"] = _all_paths(field, fields)
    if node.get("custom_init"):
        return _with_check_of_names(node, part, definitions)
    return node


def _all_paths(field: _Field, neighbours: Sequence[_Field]) -> list[_Path]:
    """Return the paths at which a field is looked up, in order.

    The declared paths come first, so that a foreign body is read as before. But if another field is written to one of
    them, a published body has that field's value there.
    """
    added: list[_Path] = [[name] for name in field.unread]
    written_by_others = {name for other in neighbours if other is not field for name in other.written[:1]}
    if any(path[0] in written_by_others for path in field.read):
        own: list[_Path] = [[name] for name in field.written[:1]]
        return own + [path for path in field.read + added if path not in own]
    return field.read + added


def _with_check_of_names(node: _Node, original: _Node, definitions: Mapping[str, _Node]) -> object:
    """Return the node of a model with its own ``__init__``, behind a check that no written value is ignored.

    That method validates with the model's own validator, which the changed schema does not reach.
    """
    from pydantic_core import core_schema

    own_fields: list[_Field] = []
    nested_fields: list[_Field] = []
    for inner, config in _reachable_nodes(original, definitions):
        is_own = inner["type"] == "model-fields" and inner.get("model_name") == original["cls"].__name__
        if is_own:
            own_fields += _one_way_fields(inner, config)
        else:
            nested_fields += _one_way_fields(inner, config)
    if not own_fields and not nested_fields:
        return node
    check = partial(_refuse_unread_names, original["cls"].__name__, own_fields, nested_fields)
    ref = node.pop("ref", None)
    return core_schema.no_info_before_validator_function(check, node, ref=ref)


def _reachable_nodes(start: _Node, definitions: Mapping[str, _Node]) -> Iterator[tuple[_Node, _Node]]:
    """Like `_nodes_in`, and also follow the references to shared definitions."""
    pending = [start]
    followed = {start.get("ref")}
    while pending:
        for node, config in _nodes_in(pending.pop(), {}):
            yield node, config
            if node["type"] == "definition-ref" and node["schema_ref"] not in followed:
                followed.add(node["schema_ref"])
                pending.append(definitions[node["schema_ref"]])


def _refuse_unread_names(model: str, fields: Sequence[_Field], nested: Sequence[_Field], value: object) -> object:
    """Return `value`. Raises `ValueError` if it has one of `fields` only under a name that is not read.

    The same holds for the `nested` fields, at any depth below it.
    """
    children = value if isinstance(value, list) else ()
    if isinstance(value, dict):
        children = list(value.values())
        for field in fields:
            found = [name for name in field.unread if name in value]
            if found and not any(path[0] in value for path in field.read):
                raise ValueError(
                    f"the field {field.name!r} is published as {found[0]!r}, which the __init__ of {model} does not "
                    f"read: add {found[0]!r} to its validation_alias=AliasChoices(..)"
                )
    if nested:
        for child in children:
            _refuse_unread_names(model, nested, nested, child)
    return value
