"""Lets a retry load again the attributes that have shown an undone write.

`stale` reloads an object before the retry has repeated its writes, and a query never overwrites a loaded attribute. So
the retry would miss its own write. Such an attribute is therefore unloaded again, and the next query, ``get`` or lazy
load fills it. Its reloaded value is a *stand-in* for code that cannot load it: async code, and a detached object.

The relationships that lead to such an attribute are unloaded too, because a query does not descend into a loaded one.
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

KEPT_CORRECTIONS: Final = 10
"""The stand-in of a relationship drops its members after this many later corrections of its session."""


class SeenValues:
    """The values of one object that a failed attempt has seen.

    For a column that the attempt has written, that is the value before the write. An attribute without a known value
    counts as changed.
    """

    def __init__(self, state: _State, only_read: set[str], overwritten: dict[str, object]) -> None:
        self._state = state
        self._values = overwritten | {name: _value(state, name) for name in _mapped(state, only_read)}

    def has_changed(self, name: str) -> bool:
        """Return whether the object has another value now."""
        if name not in self._values:
            return True
        seen = self._values[name]
        stored = _value(self._state, name)
        column = self._state.mapper.column_attrs.get(name)
        if column is not None:
            return column.columns[0].type.compare_values(seen, stored) is not True
        return _identities(seen) != _identities(stored)


@dataclass(eq=False)
class _StandIn:
    """The loader of one attribute of one object. It is pickled with that object.

    `value` is `NO_VALUE` once it has let go of its members.
    """

    name: str
    value: object
    may_refresh: bool

    def __call__(self, state: _State, passive: PassiveFlag) -> object:
        if not passive & PassiveFlag.SQL_OK:  # a backref, or the condition of an `update()`
            return self._peek(state)
        if self.value is LoaderCallableStatus.NO_VALUE:
            private.remove_loader(state, self.name)
            getattr(state.object, self.name)
            return LoaderCallableStatus.ATTR_WAS_SET
        if state.session is None or not self.may_refresh or not _may_block():
            return self.value
        private.remove_loader(state, self.name)
        is_column = self.name in state.mapper.column_attrs
        with state.session.no_autoflush if is_column else nullcontext():
            has_row = refresh(state.session, state.object, [self.name])
        return LoaderCallableStatus.ATTR_WAS_SET if has_row else self.value

    def _peek(self, state: _State) -> object:
        """A returned value counts as loaded. Only a relationship to one object must tell, because it is being set."""
        relationship = state.mapper.relationships.get(self.name)
        if relationship is None or relationship.uselist or self.value is LoaderCallableStatus.NO_VALUE:
            return LoaderCallableStatus.PASSIVE_NO_RESULT
        return self.value


def refresh(session: Session, instance: object, names: Collection[str]) -> bool:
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
    """Columns come first, because their query also fills the relationships that must not load by themselves."""
    relationships = instance_state(instance).mapper.relationships
    for name in sorted(names, key=lambda name: name in relationships):
        getattr(instance, name)


def unload_changed(session: Session, reloaded: Mapping[_State, set[str]], seen: Mapping[_State, SeenValues]) -> None:
    """Give stand-ins to those of the `reloaded` attributes whose values the rollback has changed."""
    present = {state: _mapped(state, names) for state, names in reloaded.items()}
    changed = {state: set(filter(seen[state].has_changed, names)) for state, names in present.items()}
    _add_leading_relationships(changed, present)
    stand_ins = [(state, _stand_in(state, name)) for state, names in changed.items() for name in names]
    for state, stand_in in stand_ins:
        private.unload(session, state, stand_in.name, stand_in)
    if stand_ins:
        _let_first_get_query(session)
        _release_old_members(
            session, WeakSet(one for state, one in stand_ins if one.name in state.mapper.relationships)
        )


_with_members: Final[WeakKeyDictionary[Session, list[WeakSet[_StandIn]]]] = WeakKeyDictionary()


def _release_old_members(session: Session, newest: WeakSet[_StandIn]) -> None:
    """The session holds a stand-in, which holds its members, and they may hold their owner. So none is ever freed."""
    if not newest:
        return
    corrections = [*filter(None, _with_members.get(session, ())), newest]
    for old in corrections[:-KEPT_CORRECTIONS]:
        for stand_in in old:
            stand_in.value = LoaderCallableStatus.NO_VALUE
    _with_members[session] = corrections[-KEPT_CORRECTIONS:]


def _let_first_get_query(session: Session) -> None:
    """The failed attempt has found the object in the identity map from its second ``get`` on, without an autoflush."""
    asked: WeakSet[_State] = WeakSet()

    def needs_query(state: _State) -> bool:
        if state in asked or not names_with_stand_ins(state):
            return False
        asked.add(state)
        return True

    private.let_get_query(session, needs_query)


def names_with_stand_ins(state: _State) -> set[str]:
    """Return the attributes that nothing has loaded since `unload_changed`."""
    return {name for name, loader in private.loaders(state).items() if isinstance(loader, _StandIn)} - state.dict.keys()


def _add_leading_relationships(changed: dict[_State, set[str]], present: Mapping[_State, set[str]]) -> None:
    owners: dict[_State, list[tuple[_State, str]]] = {}
    for state, names in present.items():
        for name in names.intersection(state.mapper.relationships.keys()):
            for member in members_of(state, state.mapper.relationships[name]):
                owners.setdefault(instance_state(member), []).append((state, name))
    reached = [state for state, names in changed.items() if names]
    while reached:
        for owner, name in owners.pop(reached.pop(), ()):
            changed[owner].add(name)
            reached.append(owner)


def _stand_in(state: _State, name: str) -> _StandIn:
    relationship = state.mapper.relationships.get(name)
    may_refresh = relationship is None or not needs_its_query(state, relationship)
    return _StandIn(name, _value(state, name), may_refresh)


def _mapped(state: _State, names: set[str]) -> set[str]:
    """Return those of `names` that are loaded columns, or loaded relationships that hold their members."""
    relationships = (one.key for one in relationships_with_members(state, names))
    return {*state.mapper.column_attrs.keys(), *relationships}.intersection(names, state.dict)


def _value(state: _State, name: str) -> object:
    relationship = state.mapper.relationships.get(name)
    if relationship is not None and relationship.uselist:
        return members_of(state, relationship)
    return state.dict[name]


def _identities(value: object) -> list[int]:
    return list(map(id, value)) if isinstance(value, list) else [id(value)]


def _may_block() -> bool:
    """In an event loop, only the greenlet of an async session can wait for the database."""
    if asyncio._get_running_loop() is None:
        return True
    return "greenlet" in sys.modules and sys.modules["greenlet"].getcurrent().parent is not None
