"""Keeps the filters of the relationships that `stale` loads again.

A refresh forgets the criteria and the order that a relationship was loaded with. So the relationship gets those of its
earlier members that the database still has. Only members that the attempt has deleted may return.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final
from weakref import WeakKeyDictionary

from sqlalchemy import select
from sqlalchemy.orm import InstanceState, RelationshipDirection, RelationshipProperty, Session, with_parent
from sqlalchemy.orm.attributes import instance_state, set_committed_value
from sqlalchemy.orm.collections import collection_adapter

from streamfw.brokerkit.private import sqlalchemy as private

__all__ = ["Members", "members_to_keep", "note_filters", "reload", "restore_members"]

Members = dict[RelationshipProperty[object], list[object]]
"""The related objects of one object. A relationship to one object has one member, or none."""

_filtered: Final[WeakKeyDictionary[Session, set[object]]] = WeakKeyDictionary()


def note_filters(session: Session | None, statement: object) -> None:
    """Note the relationships whose members a query has chosen. A later attempt may use them without that query."""
    if session is not None and (relationships := private.contained_eagerly(statement)):
        _filtered.setdefault(session, set()).update(relationships)


def members_to_keep(
    session: Session, state: InstanceState[object], names: set[str], changed_tables: set[str]
) -> Members:
    """Return the members of those relationships among `names` that a refresh could get wrong."""
    filtered = private.loaded_with_criteria(state).union(_filtered.get(session, ()))
    members: Members = {}
    for name, relationship in state.mapper.relationships.items():
        if name not in names:
            continue
        value = state.dict[name]
        if relationship.uselist:
            tables = {column.table.description.lower() for column in relationship.remote_side}
            if tables.isdisjoint(changed_tables) or relationship in filtered:
                members[relationship] = [*collection_adapter(value)]
        elif relationship in filtered and not _follows_from_key(state, relationship):
            members[relationship] = [] if value is None else [value]
    return members


def _follows_from_key(state: InstanceState[object], relationship: RelationshipProperty[object]) -> bool:
    """A filter has no choice if the key is null, or if a many-to-one has found its only object."""
    if relationship.direction is RelationshipDirection.MANYTOONE and state.dict[relationship.key] is not None:
        return True
    names = (one.key for one in state.mapper.column_attrs if not relationship.local_columns.isdisjoint(one.columns))
    return any(name in state.dict and state.dict[name] is None for name in names)


def reload(session: Session, instance: object, names: set[str], members: Members) -> None:
    """Refresh attributes, except for the relationships to one object that `restore_members` sets."""
    if names := names - {relationship.key for relationship in members if not relationship.uselist}:
        session.refresh(instance, names)


def restore_members(session: Session, instance: object, members: Members, deleted_keys: set[object]) -> None:
    """Apply the filters again, after `reload`."""
    for relationship, before in members.items():
        if not relationship.uselist:
            candidates = _candidates(session, instance, relationship)
            chosen = _remaining(candidates, before, set()) or _remaining(candidates, [], deleted_keys)
            set_committed_value(instance, relationship.key, next(iter(chosen), None))
        elif relationship.key in vars(instance):
            stored = collection_adapter(vars(instance)[relationship.key])
            set_committed_value(instance, relationship.key, _remaining(stored, before, deleted_keys))


def _candidates(session: Session, instance: object, relationship: RelationshipProperty[object]) -> list[object]:
    """Return the objects among which a filter chooses one. A refresh would warn if there are several."""
    if relationship.direction is RelationshipDirection.MANYTOONE:
        return []  # the filter has refused the only one
    query = select(relationship.entity).where(with_parent(instance, getattr(type(instance), relationship.key)))
    return [*session.scalars(query).unique()]


def _remaining(stored: Iterable[object], before: list[object], deleted_keys: set[object]) -> list[object]:
    """Return the earlier members that are stored, and the deleted ones. Only the database knows the places of those."""
    present = {instance_state(one).key: one for one in stored}
    keys = [instance_state(one).key for one in before]
    if not deleted_keys.isdisjoint(present):
        allowed = deleted_keys.union(keys)
        keys = [key for key in present if key in allowed]
    return [present[key] for key in keys if key in present]
