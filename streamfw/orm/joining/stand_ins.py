"""Lets a retry load again the attributes that have shown an undone write, under ``Sessions(join=True)``.

After a rollback, the module `stale` reloads the objects of a session that the program keeps. That happens before the
retry has repeated its writes, and a query never overwrites a loaded attribute. For example, a handler runs an
``UPDATE`` of a balance, and then queries the account. On the retry, the account already has the old balance loaded, so
the handler would miss its own write.

Such an attribute is therefore unloaded again, and the next query, ``get`` or lazy load fills it. Its reloaded value is
kept as a *stand-in* for code that cannot load it: async code, and a detached object.

The relationships that lead to such an attribute are unloaded too, because a query does not descend into a loaded one.
The *members* of a relationship are the objects in it. A *correction* is one such reload of a session.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Collection, Mapping
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Final
from weakref import WeakKeyDictionary, WeakSet

from sqlalchemy.exc import InvalidRequestError
from sqlalchemy.orm import InstanceState, LoaderCallableStatus, PassiveFlag, Session
from sqlalchemy.orm.attributes import instance_state

from streamfw.brokerkit.private import sqlalchemy as private

from .filters import members_of, needs_its_query, relationships_with_members

_State = InstanceState[object]

MAX_KEPT_CORRECTIONS: Final = 10
"""The stand-in of a relationship drops its members after this many later corrections of its session."""


class SeenValues:
    """The values of one object that a failed attempt has seen.

    For a column that the attempt has written, that is the value before the write. An attribute without a known value
    counts as changed.
    """

    def __init__(self, state: _State, only_read: set[str], overwritten: dict[str, object]) -> None:
        self._state = state
        self._values = overwritten | {
            name: _current_value(state, name) for name in _loaded_attributes(state, only_read)
        }

    def has_changed(self, name: str) -> bool:
        """Return whether the object has another value now."""
        if name not in self._values:
            return True
        seen = self._values[name]
        stored = _current_value(self._state, name)
        column = self._state.mapper.column_attrs.get(name)
        if column is not None:
            return column.columns[0].type.compare_values(seen, stored) is not True
        return _identities(seen) != _identities(stored)


@dataclass(eq=False)
class _StandIn:
    """The loader of one unloaded attribute of one object. SQLAlchemy calls it when the attribute is read.

    It is pickled with that object, so its module, its name and its fields must not change.

    - `value`: the reloaded value. It is `NO_VALUE` once `_release_old_members` has dropped it.
    - `may_refresh`: False if a refresh would find other members than the relationship's own query.
    """

    name: str
    value: object
    may_refresh: bool

    def __call__(self, state: _State, passive: PassiveFlag) -> object:
        """Load the attribute from the database if that is possible. Otherwise return the stand-in's value."""
        if not passive & PassiveFlag.SQL_OK:  # a backref, or the condition of an `update()`
            return self._peek(state)
        # The saved value was dropped, so fall back to SQLAlchemy's own loading.
        if self.value is LoaderCallableStatus.NO_VALUE:
            private.remove_loader(state, self.name)
            getattr(state.object, self.name)
            return LoaderCallableStatus.ATTR_WAS_SET
        # No query is possible: the object is detached, a refresh would be wrong, or the caller is async code.
        if state.session is None or not self.may_refresh or not _may_block():
            return self.value
        private.remove_loader(state, self.name)
        is_column = self.name in state.mapper.column_attrs
        with state.session.no_autoflush if is_column else nullcontext():
            has_row = try_refresh(state.session, state.object, [self.name])
        return LoaderCallableStatus.ATTR_WAS_SET if has_row else self.value

    def _peek(self, state: _State) -> object:
        """Return the value for a read that may send no SQL, or `PASSIVE_NO_RESULT`.

        SQLAlchemy treats a returned value as loaded, which would defeat the stand-in. So the value is returned only for
        a relationship to one object, which is about to be set anyway.
        """
        relationship = state.mapper.relationships.get(self.name)
        if relationship is None or relationship.uselist or self.value is LoaderCallableStatus.NO_VALUE:
            return LoaderCallableStatus.PASSIVE_NO_RESULT
        return self.value


def try_refresh(session: Session, instance: object, names: Collection[str]) -> bool:
    """Load attributes again. Return False if the row is gone."""
    try:
        try:
            session.refresh(instance, names)
        except KeyError:  # SQLAlchemy only expires them if the class maps a select from a table without a primary key
            _load_expired(instance, names)
    except InvalidRequestError:
        return False
    return True


def _load_expired(instance: object, names: Collection[str]) -> None:
    """Load attributes by reading them.

    Columns come first, because their query also fills the relationships that must not load by themselves.
    """
    relationships = instance_state(instance).mapper.relationships
    for name in sorted(names, key=lambda name: name in relationships):
        getattr(instance, name)


def unload_changed(session: Session, reloaded: Mapping[_State, set[str]], seen: Mapping[_State, SeenValues]) -> None:
    """Unload each of the `reloaded` attributes whose value differs from the one `seen` by the failed attempt, and give
    it a stand-in.
    """
    loaded = {state: _loaded_attributes(state, names) for state, names in reloaded.items()}
    changed = {state: set(filter(seen[state].has_changed, names)) for state, names in loaded.items()}
    _add_leading_relationships(changed, loaded)
    stand_ins = [(state, _new_stand_in(state, name)) for state, names in changed.items() for name in names]
    for state, stand_in in stand_ins:
        private.expire_with_loader(session, state, stand_in.name, stand_in)
    if stand_ins:
        _let_first_get_query(session)
        _release_old_members(
            session, WeakSet(loader for state, loader in stand_ins if loader.name in state.mapper.relationships)
        )


# The stand-ins of relationships that still have their members: for each session, one set per correction.
_relationship_stand_ins: Final[WeakKeyDictionary[Session, list[WeakSet[_StandIn]]]] = WeakKeyDictionary()


def _release_old_members(session: Session, newest: WeakSet[_StandIn]) -> None:
    """Record the stand-ins of the `newest` correction, and make those of old corrections drop their members.

    The session holds a stand-in, which holds its members, and they may hold their owner. So none would ever be freed.
    """
    if not newest:
        return
    corrections = [*filter(None, _relationship_stand_ins.get(session, ())), newest]
    for old_stand_ins in corrections[:-MAX_KEPT_CORRECTIONS]:
        for stand_in in old_stand_ins:
            stand_in.value = LoaderCallableStatus.NO_VALUE
    _relationship_stand_ins[session] = corrections[-MAX_KEPT_CORRECTIONS:]


def _let_first_get_query(session: Session) -> None:
    """Make the first ``get`` of each object with stand-ins send a query, and later ones not.

    That matches the failed attempt, whose later ``get`` calls found the object in the identity map, without an
    autoflush.
    """
    queried: WeakSet[_State] = WeakSet()

    def needs_query(state: _State) -> bool:
        if state in queried or not names_with_stand_ins(state):
            return False
        queried.add(state)
        return True

    private.bypass_identity_map(session, needs_query)


def names_with_stand_ins(state: _State) -> set[str]:
    """Return the attributes that still have a stand-in, because nothing has loaded them since `unload_changed`."""
    return {
        name for name, loader in private.instance_loaders(state).items() if isinstance(loader, _StandIn)
    } - state.dict.keys()


def _add_leading_relationships(changed: dict[_State, set[str]], loaded: Mapping[_State, set[str]]) -> None:
    """Add to `changed` every loaded relationship that leads to a changed object, directly or through others."""
    # For each object, the (owner, relationship name) pairs that contain it.
    owners: dict[_State, list[tuple[_State, str]]] = {}
    for state, names in loaded.items():
        for name in names.intersection(state.mapper.relationships.keys()):
            for member in members_of(state, state.mapper.relationships[name]):
                owners.setdefault(instance_state(member), []).append((state, name))
    to_visit = [state for state, names in changed.items() if names]
    while to_visit:
        for owner, name in owners.pop(to_visit.pop(), ()):
            changed[owner].add(name)
            to_visit.append(owner)


def _new_stand_in(state: _State, name: str) -> _StandIn:
    relationship = state.mapper.relationships.get(name)
    may_refresh = relationship is None or not needs_its_query(state, relationship)
    return _StandIn(name, _current_value(state, name), may_refresh)


def _loaded_attributes(state: _State, names: set[str]) -> set[str]:
    """Return those of `names` that are loaded columns, or loaded relationships that hold their members."""
    relationships = (relationship.key for relationship in relationships_with_members(state, names))
    return {*state.mapper.column_attrs.keys(), *relationships}.intersection(names, state.dict)


def _current_value(state: _State, name: str) -> object:
    """Return the value of a loaded attribute. For a collection, return a new list of its members."""
    relationship = state.mapper.relationships.get(name)
    if relationship is not None and relationship.uselist:
        return members_of(state, relationship)
    return state.dict[name]


def _identities(value: object) -> list[int]:
    return list(map(id, value)) if isinstance(value, list) else [id(value)]


def _may_block() -> bool:
    """Return whether the caller can wait for the database. In an event loop, only an async session's greenlet can."""
    if asyncio._get_running_loop() is None:
        return True
    return "greenlet" in sys.modules and sys.modules["greenlet"].getcurrent().parent is not None
