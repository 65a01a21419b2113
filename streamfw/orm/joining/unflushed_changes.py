"""Discards the changes that a failed call of a handler has left in a joined session without flushing them.

Such a session has no connection, so no rollback reaches it, and its next commit would store the changes. It may also
hold changes of earlier messages, which must stay. So ``rollback()`` and ``expunge_all()`` would discard too much.

A change inside a mutable value, such as JSON, stays. So does a change that no event reports: if the session still has
changes of earlier messages, a call is noticed only when it adds an object or sends a statement.

A session is *joined* if it takes part in the handler's transaction through ``Sessions(join=True)``. `UnflushedChanges`
takes a snapshot when a call first uses the session, and later undoes only what has changed since.

In SQLAlchemy's `InstanceState`, `committed_state` has the value that each modified attribute had before its change.
"""

from __future__ import annotations

from collections.abc import Hashable
from weakref import WeakKeyDictionary, WeakSet

from sqlalchemy import Dialect
from sqlalchemy.orm import InstanceState, LoaderCallableStatus, Session, SessionTransactionOrigin
from sqlalchemy.orm.attributes import instance_state, set_attribute, set_committed_value
from sqlalchemy.orm.collections import collection_adapter

from streamfw.brokerkit.private import sqlalchemy as private

_State = InstanceState[object]


def has_changes(session: Session) -> bool:
    """Return whether a session has changes that are not flushed."""
    return bool(session.new or session.dirty or session.deleted)


class UnflushedChanges:
    """Distinguishes the changes of one call from those that the session had before.

    - `dialect`: identifies the joined engine. Objects that belong to another engine are left alone.
    - `call`, `position`: rising numbers that order the events of the transaction. They say when the call began, and
      when it first used the session.
    """

    def __init__(self, session: Session, dialect: Dialect, call: int, position: int) -> None:
        self.call = call
        self.position = position
        self.has_failed = False
        self._dialect = dialect
        self._added: WeakSet[_State] = WeakSet()
        self._deleted_before = WeakSet(map(instance_state, session.deleted))
        self._changed_before: WeakKeyDictionary[_State, dict[str, object]] = WeakKeyDictionary()
        for state in map(instance_state, session.dirty):
            self._changed_before[state] = _changed_values(state)

    def record_attach(self, state: _State) -> None:
        """Record an object that is about to enter the session. A detached one may bring earlier changes."""
        if state.key is None:
            self._added.add(state)
        elif state.modified:
            self._changed_before[state] = _changed_values(state)

    def has_joined_changes(self, session: Session) -> bool:
        """Return whether the session has an unflushed change for the joined engine, from any call."""
        changed = (*session.new, *session.dirty, *session.deleted)
        return any(self._uses_joined_engine(session, instance_state(instance)) for instance in changed)

    def revert_stored_objects(self, session: Session) -> None:
        """Undo the call's deletions, and its changes of objects that have a row."""
        for state in map(instance_state, session.deleted):
            if state not in self._deleted_before and self._uses_joined_engine(session, state):
                private.undelete(session, state)
        for state in map(instance_state, session.dirty):
            if self._uses_joined_engine(session, state):
                _revert(session, state, self._changed_before.get(state, {}))

    def expunge_new_objects(self, session: Session) -> None:
        """Expunge the objects that the call has added."""
        for state in list(self._added):
            if state.pending and state.session is session and self._uses_joined_engine(session, state):
                private.expunge_without_cascade(session, state)

    def _uses_joined_engine(self, session: Session, state: _State) -> bool:
        """Return whether the session would write the object through the joined engine."""
        try:
            return session.get_bind(state.mapper).dialect is self._dialect
        except Exception:  # A subclass may need a context that has ended. In doubt, the object is left alone.
            return False


def end_empty_transaction(session: Session) -> None:
    """Close a transaction that began automatically and has no changes, so that the next change begins a new one.

    That beginning is the only event which shows that the next call changes an attribute.
    """
    transaction = session.get_transaction()
    if transaction is None or has_changes(session) or session.in_nested_transaction():
        return
    if transaction.origin is SessionTransactionOrigin.AUTOBEGIN:
        transaction.close()


def _changed_values(state: _State) -> dict[str, object]:
    """Return the attributes that differ from the row.

    The history is checked too, because `committed_state` already lists an attribute that is only about to be set.
    """
    names = [name for name in state.committed_state if name in state.dict and state.attrs[name].history.has_changes()]
    return {name: state.dict[name] for name in names}


def _revert(session: Session, state: _State, earlier_changes: dict[str, object]) -> None:
    """Undo an object's unflushed changes, except for the `earlier_changes` of other calls."""
    for name in list(state.committed_state):
        if name not in earlier_changes:
            _revert_to_row(session, state, name)
        elif name in state.mapper.column_attrs:
            set_attribute(state.object, name, earlier_changes[name])
    if not state.committed_state:
        private.mark_unmodified(session, state)


def _revert_to_row(session: Session, state: _State, name: str) -> None:
    """Give an attribute back the value that it was loaded with.

    That is better than an expiry, because async code cannot read an expired attribute.
    """
    loaded = state.committed_state[name]
    relationship = state.mapper.relationships.get(name)
    is_collection = relationship is not None and relationship.uselist
    if is_collection and not (isinstance(loaded, list) and name in state.dict):  # not loaded, or write-only
        session.expire(state.object, [name])
    elif is_collection:
        _restore_collection(state, name, loaded)
    elif not isinstance(loaded, LoaderCallableStatus):  # a plain value that was loaded
        set_committed_value(state.object, name, loaded)
    # It was not loaded before the change, so unload it again.
    elif relationship is not None or not _was_changed_in_place(state, name):
        state.dict.pop(name, None)
        del state.committed_state[name]


def _restore_collection(state: _State, name: str, loaded: list[object]) -> None:
    """Restore a collection in place, because the program may hold it in a variable."""
    collection = collection_adapter(state.dict[name])
    collection.clear_without_event()
    collection.append_multiple_without_event(loaded)
    del state.committed_state[name]


def _was_changed_in_place(state: _State, name: str) -> bool:
    """Return whether a column's loaded value is gone, as after a change inside JSON. It cannot be undone."""
    return name not in state.expired_attributes and not isinstance(state.dict.get(name), Hashable)
