"""Preserves the filters of SQLAlchemy relationships when their objects are reloaded after a failed attempt.

With ``Sessions(join=True)``, a session may outlive a rollback, and the module `stale` then refreshes its objects. But a
refresh forgets the criteria and the order that a relationship was loaded with. For example, ``user.orders`` may have
been loaded with only the open orders, and a refresh would load all of them.

So `KeptMembers` saves the relationship's *members* (the objects in it) before the refresh. Afterwards, the relationship
gets those saved members that the database still has. The only others that may return are members that the attempt has
deleted.

A collection is refreshed, and then filtered. A relationship to one object is set without a query where possible,
because its refresh would take any of the rows among which the filter has chosen.
"""

from __future__ import annotations

from typing import Final
from weakref import WeakKeyDictionary

from sqlalchemy import TableClause
from sqlalchemy.orm import InstanceState, RelationshipDirection, RelationshipProperty, Session
from sqlalchemy.orm.attributes import instance_state, set_committed_value
from sqlalchemy.orm.collections import collection_adapter
from sqlalchemy.sql import visitors

from streamfw.brokerkit.private import sqlalchemy as private

IdentityKey = tuple[type, tuple[object, ...], object]
_Relationship = RelationshipProperty[object]

# The relationships that each session has ever loaded with a filter.
_filtered_by_session: Final[WeakKeyDictionary[Session, set[object]]] = WeakKeyDictionary()


def record_filters(session: Session | None, statement: object) -> None:
    """Record the relationships that a query loads with a filter.

    They are remembered for the life of the session, because a later attempt may use them without repeating that query.
    """
    if session is not None and (relationships := private.filtered_by_statement(statement)):
        _filtered_by_session.setdefault(session, set()).update(relationships)


class KeptMembers:
    """The saved members of one object's relationships, for those relationships that a refresh could get wrong.

    The caller creates it, calls `before_refresh`, refreshes the object, and calls `after_refresh`.

    - `names`: the attributes that the attempt has only read. A relationship to one object has one member, or none.
    - `changed_tables`, `deleted_keys`: the tables that the attempt has changed, and the objects that it has deleted.
    """

    def __init__(
        self, state: InstanceState[object], names: set[str], changed_tables: set[str], deleted_keys: set[IdentityKey]
    ) -> None:
        self._deleted_keys = deleted_keys
        # The earlier members of the relationships that are refreshed, and then filtered.
        self._to_filter: dict[_Relationship, list[object]] = {}
        # The earlier members of the relationships that are set without a query.
        self._to_set: dict[_Relationship, list[object]] = {}
        filtered = _filtered_relationships(state)
        for relationship in relationships_with_members(state, names):
            is_filtered = relationship in filtered
            # If the attempt has changed the members' tables, and no filter is known, the refresh must decide alone.
            if is_filtered or _tables_of_members(relationship).isdisjoint(changed_tables):
                self._save_members(state, relationship, is_filtered)

    def _save_members(self, state: InstanceState[object], relationship: _Relationship, is_filtered: bool) -> None:
        """Save the members of a relationship, for filtering or for setting.

        Save nothing if a refresh is sure to be right.
        """
        members = members_of(state, relationship)
        if _refresh_finds_nothing(state, relationship, is_filtered):  # it is `noload`
            self._to_set[relationship] = members
        elif relationship.uselist or self._may_get_deleted_member(relationship, members):
            self._to_filter[relationship] = members
        elif not _is_determined_by_key(state, relationship, is_filtered):
            self._to_set[relationship] = members

    def before_refresh(self, instance: object) -> set[str]:
        """Set the relationships that no refresh may load, not even that of a parent. Return their names."""
        for relationship, earlier_members in self._to_set.items():
            _set_members(instance, relationship, earlier_members)
        return {relationship.key for relationship in self._to_set}

    def after_refresh(self, session: Session, instance: object, missing_rows: set[InstanceState[object]]) -> None:
        """Apply the filters again. `missing_rows` has the objects whose rows the refresh has not found."""
        for relationship, earlier_members in self._to_filter.items():
            if relationship.key not in vars(instance):
                continue
            refreshed_members = members_of(instance_state(instance), relationship)
            remaining = self._remaining_members(refreshed_members, earlier_members)
            # The refresh of a relationship to one object has found a different object than the one that was loaded.
            has_taken_another_row = not relationship.uselist and earlier_members and refreshed_members and not remaining
            if has_taken_another_row:
                session.expire(instance, [relationship.key])  # only the retry's own query can choose the right one
            else:
                _set_members(instance, relationship, remaining)
        for relationship, earlier_members in self._to_set.items():
            existing = [
                member
                for member in earlier_members
                if instance_state(member).persistent and instance_state(member) not in missing_rows
            ]
            _set_members(instance, relationship, existing)

    def _may_get_deleted_member(self, relationship: _Relationship, members: list[object]) -> bool:
        """Return whether an empty relationship to one object may get back a member that the attempt has deleted."""
        if relationship.direction is RelationshipDirection.MANYTOONE:
            return False  # its foreign key decides
        if any(instance_state(member).persistent for member in members):
            return False
        # `key[0]` is the class.
        return any(issubclass(relationship.mapper.class_, key[0]) for key in self._deleted_keys)

    def _remaining_members(self, refreshed: list[object], earlier_members: list[object]) -> list[object]:
        """Return the refreshed members that were there before, or that the attempt has deleted.

        They keep their earlier order, unless a deleted member returns, because only the database knows its position.
        """
        refreshed_by_key = {instance_state(member).key: member for member in refreshed}
        keys = [instance_state(member).key for member in earlier_members]
        if not self._deleted_keys.isdisjoint(refreshed_by_key):
            allowed = self._deleted_keys.union(keys)
            keys = [key for key in refreshed_by_key if key in allowed]
        return [refreshed_by_key[key] for key in keys if key in refreshed_by_key]


def needs_its_query(state: InstanceState[object], relationship: _Relationship) -> bool:
    """Return whether a refresh is known to find other members than the query that has loaded the relationship."""
    return _never_loads(relationship) or relationship in _filtered_relationships(state)


def _filtered_relationships(state: InstanceState[object]) -> set[object]:
    filtered = private.filtered_by_options(state)
    if state.session is not None:
        filtered.update(_filtered_by_session.get(state.session, ()))
    return filtered


def relationships_with_members(state: InstanceState[object], names: set[str]) -> list[_Relationship]:
    """Return the relationships among `names` that hold their members in memory."""
    named = (relationship for relationship in state.mapper.relationships if relationship.key in names)
    return [relationship for relationship in named if relationship.lazy not in ("dynamic", "write_only")]


def _tables_of_members(relationship: _Relationship) -> set[str]:
    """Return the tables from which a relationship's members are loaded.

    The members may come from an alias, a subquery or a join, and through a table of links.
    """
    sources = [relationship.entity.selectable, *(column.table for column in relationship.remote_side)]
    elements = (element for source in sources for element in visitors.iterate(source))
    tables = (getattr(element, "table", element) for element in elements)  # a subquery that is text has only columns
    return {table.name.lower() for table in tables if isinstance(table, TableClause)}


def _never_loads(relationship: _Relationship) -> bool:
    return relationship.lazy in ("noload", None)


def _refresh_finds_nothing(state: InstanceState[object], relationship: _Relationship, is_filtered: bool) -> bool:
    if _never_loads(relationship):
        return True
    return is_filtered and private.has_noload_option(state)


def _is_determined_by_key(state: InstanceState[object], relationship: _Relationship, is_filtered: bool) -> bool:
    """Return whether the foreign key alone decides the value of a relationship to one object.

    A filter has no choice if the key is null, or if a many-to-one has found its only object.
    """
    if relationship.direction is RelationshipDirection.MANYTOONE and state.dict[relationship.key] is not None:
        return not is_filtered or _has_unique_target(relationship)
    # The foreign key decides only if it is null.
    key_attributes = (
        attribute.key
        for attribute in state.mapper.column_attrs
        if not relationship.local_columns.isdisjoint(attribute.columns)
    )
    return any(name in state.dict and state.dict[name] is None for name in key_attributes)


def _has_unique_target(relationship: _Relationship) -> bool:
    """Return whether the columns that the relationship refers to are unique, so that at most one row can match."""
    columns = relationship.remote_side
    primary_keys = (set(column.table.primary_key) for column in columns)
    return any(getattr(column, "unique", False) for column in columns) or any(
        key and key <= columns for key in primary_keys
    )


def members_of(state: InstanceState[object], relationship: _Relationship) -> list[object]:
    """Return the objects in a loaded relationship."""
    value = state.dict[relationship.key]
    if relationship.uselist:
        return [*collection_adapter(value)]
    return [] if value is None else [value]


def _set_members(instance: object, relationship: _Relationship, members: list[object]) -> None:
    value = members if relationship.uselist else next(iter(members), None)
    set_committed_value(instance, relationship.key, value)
