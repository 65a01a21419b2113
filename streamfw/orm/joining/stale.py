"""Corrects the objects of a session that outlives a rolled-back attempt, such as a scoped session.

The session believes in its commits, so the retry would trust objects that the database does not have. Inserted objects
are expunged, and written attributes are restored or expired. What the attempt has read may show an undone write. It is
loaded again when a later call first uses the session, because async code and detached objects cannot bear an expiry.
`stand_ins` keeps that reload from hiding the retry's own writes.

A blocking session is not thread-safe, and its thread may serve another message by now. So the rollback only marks it.
A later call undoes its flushes: at its start if it runs in that thread, or else at its first use of the session.

The correction is not complete, and no rule that we tried is. **Add no case to this module or to `filters`.** Programs
must close their session in each message, and `kept_sessions` warns those that do not. These limits are known:

- Objects that the failed attempt has loaded or written are loaded again, with one query each. An attribute that it has
  loaded after an undone write is loaded once more by the next query or ``get``. Until then it is readable, but
  ``vars()`` does not list it. After ten more such failures, async code must query such a relationship again.
- If the attempt has deleted an object and committed, the program must fetch its row again. Collections may hold the new
  object already, so ``in`` does not find the old one. Changes to the old object are not stored, and deleting it again
  can raise ``InvalidRequestError``.
- The next commit stores the unflushed changes that `unflushed` cannot discard.
- In an async session, a written column gets its earlier value back at once, unless that value is mutable (JSON) or was
  loaded during the failed attempt. Such values and other written attributes need a ``get`` or a query. Otherwise they
  may have their undone value, or raise ``MissingGreenlet`` or ``DetachedInstanceError``.
- If the session has ever loaded a relationship with a filter or ``contains_eager``, and the attempt has written to one
  of its tables, the relationship can have the wrong members or raise ``MissingGreenlet``. It needs a query with
  ``populate_existing``.
- ``session.info`` keeps what the failed attempt has put there.
- With ``expire_on_commit=False``, each message copies the values of all objects in such a session. A program that
  caches thousands of rows should detach them with ``expunge_all()``.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Hashable, Iterable
from itertools import count
from typing import Final
from weakref import WeakKeyDictionary, WeakSet

from sqlalchemy.orm import InstanceState, LoaderCallableStatus, Session
from sqlalchemy.orm.attributes import flag_modified, instance_state, set_committed_value

from streamfw.brokerkit.private import sqlalchemy as private

from .filters import IdentityKey, KeptMembers
from .stand_ins import SeenValues, names_with_stand_ins, refresh, unload_changed

_Names = dict[InstanceState[object], set[str]]
_UNKNOWN: Final[object] = LoaderCallableStatus.NO_VALUE

moment: Final = count().__next__
"""Returns a number that puts calls and rollbacks in order."""


class SessionUse:
    """The commits of one call through one session. `thread` is None for an async session.

    `changed_tables`: those whose existing rows any session of the attempt may have changed.
    `committed_keys`: those of the objects that any session of the attempt has committed.
    """

    def __init__(self, thread: int | None, call: int, changed_tables: set[str], committed_keys: set[object]) -> None:
        self.committed_keys = committed_keys
        self.changed_tables = changed_tables
        self.thread = thread
        self.call = call
        self.inserted: WeakSet[InstanceState[object]] = WeakSet()
        self.updated: WeakSet[InstanceState[object]] = WeakSet()
        self.written: WeakKeyDictionary[InstanceState[object], set[str]] = WeakKeyDictionary()
        self.overwritten: WeakKeyDictionary[InstanceState[object], dict[str, object]] = WeakKeyDictionary()
        self.set_in_bulk: WeakKeyDictionary[InstanceState[object], set[str]] = WeakKeyDictionary()
        self.deleted_keys: set[IdentityKey] = set()
        self.undone_at = 0
        self.began = moment()
        self.before: dict[InstanceState[object], dict[str, object]] = {}

    def note_begin(self, session: Session) -> None:
        """Note the values that were loaded before the call. Another session may have handed over its own writes."""
        if not session.expire_on_commit:
            states = (one for one in session.identity_map.all_states() if one.key not in self.committed_keys)
            self.before = {state: state.dict | state.committed_state for state in states}

    def note_correction(self, failed: SessionUse, only_read: _Names) -> None:
        """Correct the noted values, which may date from before or during the correction of the session.

        What the failed call has `only_read` may be an undone write. What was loaded before it still counts as loaded.
        """
        for state, names in only_read.items():
            own = {name: value for name, value in self.before.get(state, {}).items() if name not in names}
            self.before[state] = dict.fromkeys(failed.before.get(state, ()), _UNKNOWN) | own

    def forget_values(self) -> None:
        """Remember only which attributes were loaded before the call."""
        self.before = {state: dict.fromkeys(values, _UNKNOWN) for state, values in self.before.items()}

    def untouched(self, state: InstanceState[object]) -> set[str]:
        """Return the attributes that the call has neither loaded nor written."""
        before = self.before.get(state, {})
        same = {name for name in before.keys() & state.dict.keys() if before[name] is state.dict[name]}
        row_may_be_written = any(table.description.lower() in self.changed_tables for table in state.mapper.tables)
        if row_may_be_written:
            same -= {name for name in same if name in state.mapper.column_attrs and not _can_restore(before[name])}
        return same.difference(self.written.get(state, ()))

    def note_flush(self, session: Session) -> None:
        """Note the written attributes. The others of an updated object stay readable after a rollback."""
        self.deleted_keys.update(state.key for state in map(instance_state, session.deleted) if state.key)
        for state in map(instance_state, session.dirty):
            names = self.written.setdefault(state, set())
            names.update(_changed(state))
            self.overwritten[state] = _overwritten_columns(state) | self.overwritten.get(state, {})
            for name, column in state.mapper.columns.items():
                if column is state.mapper.version_id_col or getattr(column, "onupdate", None) is not None:
                    names.add(name)

    def note_bulk_update(self, state: InstanceState[object], names: Collection[str]) -> None:
        """Note the attributes that an ``update()`` statement has set on a loaded object."""
        self.written.setdefault(state, set()).update(names)
        self.set_in_bulk.setdefault(state, set()).update(state.dict.keys() & names)
        self.updated.add(state)
        self.committed_keys.add(state.key)

    def note_commit(self, session: Session) -> None:
        """Note the flushed objects of the transaction that is committing."""
        inserted, updated = private.flushed_states(session)
        self.inserted.update(inserted)
        self.updated.update(updated)
        self.committed_keys.update(state.key for state in (*inserted, *updated))

    def undo(self, session: Session, discards_changes: bool) -> None:
        """Expunge the inserted objects, and expire the updated ones."""
        held = {state: state.object for state in (*self.inserted, *self.updated)}  # an expiry could free them
        for state, instance in held.items():
            if instance is None or state.session is not session or not state.persistent:
                continue
            if state in self.inserted:
                private.expunge_alone(session, state)
            elif discards_changes or not state.modified:
                self._expire_written(session, state)
        self.inserted.clear()
        self.updated.clear()

    def _expire_written(self, session: Session, state: InstanceState[object]) -> None:
        names = self.written.get(state)
        if names is None:
            _expire_all_but_key(session, state)
            return
        names.update(_changed(state))
        unflushed = set(state.mapper.attrs.keys()) - state.unmodified
        if names or unflushed:
            session.expire(state.object, names | unflushed)
        if self.thread is None:  # async code cannot read an expired attribute
            self._restore_columns(state, names | unflushed)

    def _restore_columns(self, state: InstanceState[object], names: set[str]) -> None:
        for name, value in self.before.get(state, {}).items():
            if name in names and name in state.mapper.column_attrs and _can_restore(value):
                set_committed_value(state.object, name, value)


def _can_restore(value: object) -> bool:
    """A mutable value, such as that of a JSON column, may have been changed in place."""
    return isinstance(value, Hashable) and not isinstance(value, LoaderCallableStatus)


def _overwritten_columns(state: InstanceState[object]) -> dict[str, object]:
    columns = state.mapper.column_attrs
    return {name: value for name, value in state.committed_state.items() if name in columns and _can_restore(value)}


_undone: Final[WeakKeyDictionary[Session, list[SessionUse]]] = WeakKeyDictionary()
_lock: Final = threading.Lock()


def mark_stale(session: Session, use: SessionUse, before_use: Callable[[Session], None]) -> None:
    """Note the rollback of `use`. `before_use` must call `correct_if_stale`."""
    if any(other.undone_at > use.began for other in _undone.get(session, ())):
        use.forget_values()  # they may be the writes of that other call
    if use.thread is None and not private.has_connection(session):
        use.undo(session, discards_changes=True)
    with _lock:
        use.undone_at = moment()
        _undone.setdefault(session, []).append(use)
        private.intercept(session, before_use, also_writes=use.thread is not None)


def correct_in_this_thread() -> None:
    """Prepare the call of a `def` handler, which may read an object that it has kept without asking the session."""
    if not _undone:
        return
    with _lock:
        own = [(session, [*uses]) for session, uses in _undone.items() if uses[-1].thread == threading.get_ident()]
    for session, uses in own:
        if private.has_connection(session):  # it has gone to another thread
            continue
        for use in uses:
            use.undo(session, discards_changes=True)
        if session.expire_on_commit:
            correct_if_stale(session, moment())


def correct_if_stale(session: Session, call_began: int, running: Iterable[SessionUse] = ()) -> None:
    """Correct the objects, unless the call has begun before the rollback, and so may be working with them.

    `running` has the call's own uses of the session. The correction may add one.
    """
    with _lock:
        uses = _undone.get(session)
        if uses is None or call_began < uses[0].undone_at:
            return
        del _undone[session]
        private.stop_intercepting(session)
    for use in uses:
        use.undo(session, discards_changes=False)

    instances = {instance_state(one): one for one in session.identity_map.values()}
    untouched = {state: _untouched(state, uses) | names_with_stand_ins(state) for state in instances}
    if session.expire_on_commit:  # its program expects expired objects
        _expire_doubtful(session, untouched)
        return
    only_read = _reload(session, instances, untouched, uses)
    first_failed = _earliest(uses)
    for use in running:
        if use.began > first_failed.undone_at:
            use.note_correction(first_failed, only_read)


def _expire_doubtful(session: Session, untouched: _Names) -> None:
    for state, names in untouched.items():
        _expire_unchanged(session, state, names)


def _reload(
    session: Session, instances: dict[InstanceState[object], object], untouched: _Names, uses: list[SessionUse]
) -> _Names:
    """Return, for each object, the attributes that the failed calls have loaded, and not written."""
    changed_tables = {name for use in uses for name in use.changed_tables}
    deleted_keys = {key for use in uses for key in use.deleted_keys}
    kept = {}
    only_read = {}
    seen = {}
    loaded = {}
    for state in instances:
        written = {name for use in uses for name in use.written.get(state, ())}
        only_read[state] = state.unmodified.intersection(state.dict) - written - untouched[state]
        kept[state] = KeptMembers(state, only_read[state], changed_tables, deleted_keys)
        overwritten = {name: value for use in uses for name, value in use.overwritten.get(state, {}).items()}
        seen[state] = SeenValues(state, only_read[state], overwritten)
        if not state.expired:
            never_loaded = state.unloaded - written
            loaded[state] = state.unmodified - never_loaded - untouched[state]
    _expire_doubtful(session, untouched)

    restored = {state: kept[state].before_refresh(instance) for state, instance in instances.items()}
    gone = set()
    with session.no_autoflush:
        for state, names in loaded.items():
            missing = names - restored[state]
            if missing and not refresh(session, instances[state], missing):
                gone.add(state)
    for state, instance in instances.items():
        if state not in gone:
            kept[state].after_refresh(session, instance, gone)
        elif state.persistent:
            _expire_unchanged(session, state, set())  # so that `get` looks for its row
    may_unload = {state: names - _stays_loaded(state, uses) for state, names in loaded.items() if state not in gone}
    unload_changed(session, may_unload, seen)
    return only_read


def _changed(state: InstanceState[object]) -> set[str]:
    loadable = {*state.dict, *state.mapper.column_attrs.keys()}  # a write-only relationship is in neither
    return loadable.intersection(state.mapper.attrs.keys()) - state.unmodified


def _stays_loaded(state: InstanceState[object], uses: list[SessionUse]) -> set[str]:
    """The retry would not load what was loaded before the failure, and an ``update()`` sets only loaded attributes."""
    loaded_before = set(_earliest(uses).before.get(state, ()))
    return loaded_before.union(*(use.set_in_bulk.get(state, ()) for use in uses))


def _earliest(uses: list[SessionUse]) -> SessionUse:
    return min(uses, key=lambda use: use.began)


def _untouched(state: InstanceState[object], uses: list[SessionUse]) -> set[str]:
    return set.intersection(*(use.untouched(state) for use in uses))


def _expire_all_but_key(session: Session, state: InstanceState[object]) -> None:
    names = [state.mapper.get_property_by_column(column).key for column in state.mapper.primary_key]
    key = {name: state.dict[name] for name in names if name in state.dict}
    private.expire_alone(session, state)
    state.dict.update(key)


def _expire_unchanged(session: Session, state: InstanceState[object], untouched: set[str]) -> None:
    if not state.modified and not untouched:
        _expire_all_but_key(session, state)
        return
    unchanged = state.unmodified
    for name in (state.dict.keys() - unchanged).intersection(state.mapper.column_attrs.keys()):
        flag_modified(state.object, name)  # a flush would skip a value that equals the undone one
    if doubtful := unchanged - untouched:
        session.expire(state.object, doubtful)
