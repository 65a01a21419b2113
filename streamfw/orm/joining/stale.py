"""Corrects the objects of a session that outlives a rolled-back attempt, such as a scoped session under
``Sessions(join=True)``.

A joined session's commits take effect only with the message's commit. But the session assumes that they were real, so
after a rollback the retry would trust objects that the database does not have. Inserted objects are expunged, and
written attributes are restored or expired. What the attempt has read may show an undone write. It is loaded again when
a later call first uses the session, because async code and detached objects cannot load an expired attribute.
`stand_ins` keeps that reload from hiding the retry's own writes. The sequence is: a `SessionUse` records what each call
of a handler does, `mark_stale` notes its rollback, and `correct_if_stale` repairs the session.

A blocking session is not thread-safe, and its thread may serve another message by now. So the rollback only marks it. A
later call undoes its flushes: at its start if it runs in that thread, or else at its first use of the session.

The correction is not complete, and no rule that we tried is. **Add no case to this module or to `filters`.** Programs
must close their session in each message, and `kept_sessions` warns those that do not. These limits are known:

- Objects that the failed attempt has loaded or written are loaded again, with one query each. An attribute that it has
  loaded after an undone write is loaded once more by the next query or ``get``. Until then it is readable, but
  ``vars()`` does not list it. After ten more such failures, async code must query such a relationship again.
- If the attempt has deleted an object and committed, the program must fetch its row again. Collections may hold the new
  object already, so ``in`` does not find the old one. Changes to the old object are not stored, and deleting it again
  can raise ``InvalidRequestError``.
- The next commit stores the unflushed changes that `unflushed_changes` cannot discard.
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
from .stand_ins import SeenValues, names_with_stand_ins, try_refresh, unload_changed

_NamesByObject = dict[InstanceState[object], set[str]]
# In place of a saved value: the attribute was loaded, but its value cannot be trusted.
_UNKNOWN: Final[object] = LoaderCallableStatus.NO_VALUE

next_tick: Final = count().__next__
"""Returns the next value of a logical clock, which puts calls and rollbacks in order."""


class SessionUse:
    """What one call of a handler has written and committed through one session. `thread` is None for an async session.

    - `call`: the position of the call in its transaction.
    - `changed_tables`: the tables whose existing rows any session of the attempt may have changed.
    - `committed_keys`: the identity keys of the objects that any session of the attempt has committed.
    """

    def __init__(self, thread: int | None, call: int, changed_tables: set[str], committed_keys: set[object]) -> None:
        self.committed_keys = committed_keys
        self.changed_tables = changed_tables
        self.thread = thread
        self.call = call
        self.inserted: WeakSet[InstanceState[object]] = WeakSet()  # the objects whose inserts it has committed
        # The objects whose updates it has committed, or made with `update()`.
        self.updated: WeakSet[InstanceState[object]] = WeakSet()
        # The names of the attributes that it has flushed, for each object.
        self.written: WeakKeyDictionary[InstanceState[object], set[str]] = WeakKeyDictionary()
        # The values of columns before its first write, for each object.
        self.overwritten: WeakKeyDictionary[InstanceState[object], dict[str, object]] = WeakKeyDictionary()
        # The names of the loaded attributes that `update()` has set, for each object.
        self.set_in_bulk: WeakKeyDictionary[InstanceState[object], set[str]] = WeakKeyDictionary()
        self.deleted_keys: set[IdentityKey] = set()  # the identity keys of the objects whose deletion it has flushed
        self.undone_at = 0  # when it was rolled back, by `next_tick`
        self.began_at = next_tick()  # when it first used the session, by `next_tick`
        # The attributes that were loaded before the call, for each object.
        self.values_before: dict[InstanceState[object], dict[str, object]] = {}

    def record_begin(self, session: Session) -> None:
        """Record the values that were loaded before the call.

        Objects that the attempt has already committed are left out, because another session may have handed over its
        own writes.
        """
        if not session.expire_on_commit:
            states = (state for state in session.identity_map.all_states() if state.key not in self.committed_keys)
            # `committed_state` has the original values of modified attributes.
            self.values_before = {state: state.dict | state.committed_state for state in states}

    def record_correction(self, failed_use: SessionUse, only_read: _NamesByObject) -> None:
        """Adjust `values_before` after the session was corrected for `failed_use`.

        This use has saved its values before or during that correction. The attributes that the failed call has
        `only_read` may have shown an undone write, so their saved values are dropped. Attributes that were loaded
        before the failed call still count as loaded, with an unknown value.
        """
        for state, names in only_read.items():
            own_values = {name: value for name, value in self.values_before.get(state, {}).items() if name not in names}
            self.values_before[state] = dict.fromkeys(failed_use.values_before.get(state, ()), _UNKNOWN) | own_values

    def forget_values(self) -> None:
        """Remember only which attributes were loaded before the call."""
        self.values_before = {state: dict.fromkeys(values, _UNKNOWN) for state, values in self.values_before.items()}

    def untouched_attributes(self, state: InstanceState[object]) -> set[str]:
        """Return the attributes that the call has neither loaded nor written."""
        values_before = self.values_before.get(state, {})
        unchanged = {
            name for name in values_before.keys() & state.dict.keys() if values_before[name] is state.dict[name]
        }
        row_may_be_written = any(table.description.lower() in self.changed_tables for table in state.mapper.tables)
        if row_may_be_written:
            # A mutable value may have been changed in place, so it does not count as untouched.
            unchanged -= {
                name
                for name in unchanged
                if name in state.mapper.column_attrs and not _can_restore(values_before[name])
            }
        return unchanged.difference(self.written.get(state, ()))

    def record_flush(self, session: Session) -> None:
        """Record the written attributes. The others of an updated object stay readable after a rollback."""
        self.deleted_keys.update(state.key for state in map(instance_state, session.deleted) if state.key)
        for state in map(instance_state, session.dirty):
            names = self.written.setdefault(state, set())
            names.update(_changed_attributes(state))
            self.overwritten[state] = _overwritten_columns(state) | self.overwritten.get(state, {})
            # A flush also changes the version column and the columns with `onupdate`.
            for name, column in state.mapper.columns.items():
                if column is state.mapper.version_id_col or getattr(column, "onupdate", None) is not None:
                    names.add(name)

    def record_bulk_update(self, state: InstanceState[object], names: Collection[str]) -> None:
        """Record the attributes that an ``update()`` statement has set on a loaded object."""
        self.written.setdefault(state, set()).update(names)
        self.set_in_bulk.setdefault(state, set()).update(state.dict.keys() & names)
        self.updated.add(state)
        self.committed_keys.add(state.key)

    def record_commit(self, session: Session) -> None:
        """Record the flushed objects of the transaction that is committing."""
        inserted, updated = private.flushed_states(session)
        self.inserted.update(inserted)
        self.updated.update(updated)
        self.committed_keys.update(state.key for state in (*inserted, *updated))

    def undo(self, session: Session, discards_changes: bool) -> None:
        """Expunge the inserted objects, and expire the updated ones.

        Without `discards_changes`, an updated object that has unflushed changes is left alone.
        """
        # Keeps strong references, because an expiry could free them.
        instances = {state: state.object for state in (*self.inserted, *self.updated)}
        for state, instance in instances.items():
            if instance is None or state.session is not session or not state.persistent:
                continue
            if state in self.inserted:
                private.expunge_without_cascade(session, state)
            elif discards_changes or not state.modified:
                self._expire_written(session, state)
        self.inserted.clear()
        self.updated.clear()

    def _expire_written(self, session: Session, state: InstanceState[object]) -> None:
        """Expire the written and unflushed attributes of an object. Expire all but its key if they are not known."""
        names = self.written.get(state)
        if names is None:
            _expire_all_but_key(session, state)
            return
        names.update(_changed_attributes(state))
        unflushed = set(state.mapper.attrs.keys()) - state.unmodified
        if names or unflushed:
            session.expire(state.object, names | unflushed)
        if self.thread is None:  # an async session, whose code cannot read an expired attribute
            self._restore_columns(state, names | unflushed)

    def _restore_columns(self, state: InstanceState[object], names: set[str]) -> None:
        """Give the columns among `names` the values that they had before the call, where that is possible."""
        for name, value in self.values_before.get(state, {}).items():
            if name in names and name in state.mapper.column_attrs and _can_restore(value):
                set_committed_value(state.object, name, value)


def _can_restore(value: object) -> bool:
    """Return whether a saved value is known and immutable.

    A mutable value, such as that of a JSON column, may have been changed in place.
    """
    return isinstance(value, Hashable) and not isinstance(value, LoaderCallableStatus)


def _overwritten_columns(state: InstanceState[object]) -> dict[str, object]:
    columns = state.mapper.column_attrs
    return {name: value for name, value in state.committed_state.items() if name in columns and _can_restore(value)}


# The rolled-back uses of each session that is not corrected yet. `_lock` guards changes.
_undone_uses: Final[WeakKeyDictionary[Session, list[SessionUse]]] = WeakKeyDictionary()
_lock: Final = threading.Lock()


def mark_stale(session: Session, use: SessionUse, before_use: Callable[[Session], None]) -> None:
    """Record the rollback of `use`, and have `before_use` called before the session's next use.

    `before_use` must call `correct_if_stale`.
    """
    if any(other.undone_at > use.began_at for other in _undone_uses.get(session, ())):
        # Another call was rolled back after this one began, so the saved values may be its undone writes.
        use.forget_values()
    # An idle async session can be undone at once. A blocking one may be in use by its thread.
    if use.thread is None and not private.has_connection(session):
        use.undo(session, discards_changes=True)
    with _lock:
        use.undone_at = next_tick()
        _undone_uses.setdefault(session, []).append(use)
        private.intercept_access(session, before_use, also_writes=use.thread is not None)


def correct_in_this_thread() -> None:
    """Undo the rolled-back flushes of this thread's sessions, before the call of a `def` handler.

    The handler may read an object that it has kept, without going through the session.
    """
    if not _undone_uses:
        return
    with _lock:
        thread_sessions = [
            (session, [*uses]) for session, uses in _undone_uses.items() if uses[-1].thread == threading.get_ident()
        ]
    for session, uses in thread_sessions:
        if private.has_connection(session):  # it has gone to another thread
            continue
        for use in uses:
            use.undo(session, discards_changes=True)
        if session.expire_on_commit:
            correct_if_stale(session, next_tick())


def correct_if_stale(session: Session, call_began_at: int, running_uses: Iterable[SessionUse] = ()) -> None:
    """Correct the objects of a session that `mark_stale` has marked. Do nothing if the current call began before the
    rollback, because it may be working with them.

    `running_uses` has the call's own uses of the session. The correction may add one.
    """
    with _lock:
        uses = _undone_uses.get(session)
        if uses is None or call_began_at < uses[0].undone_at:
            return
        del _undone_uses[session]
        private.stop_intercepting(session)
    for use in uses:
        use.undo(session, discards_changes=False)

    instances = {instance_state(instance): instance for instance in session.identity_map.values()}
    untouched = {state: _untouched_by_all(state, uses) | names_with_stand_ins(state) for state in instances}
    if session.expire_on_commit:  # the program expects expired objects, so nothing needs reloading
        _expire_touched(session, untouched)
        return
    only_read = _reload(session, instances, untouched, uses)
    first_failed = _earliest(uses)
    for use in running_uses:
        if use.began_at > first_failed.undone_at:
            use.record_correction(first_failed, only_read)


def _expire_touched(session: Session, untouched: _NamesByObject) -> None:
    """Expire every unchanged attribute that a failed call may have loaded or written."""
    for state, names in untouched.items():
        _expire_unchanged(session, state, names)


def _reload(
    session: Session, instances: dict[InstanceState[object], object], untouched: _NamesByObject, uses: list[SessionUse]
) -> _NamesByObject:
    """Load again what the failed calls have touched, and keep the filters of its relationships.

    Return, for each object, the attributes that the failed calls have loaded, and not written.
    """
    changed_tables = {name for use in uses for name in use.changed_tables}
    deleted_keys = {key for use in uses for key in use.deleted_keys}
    kept_members = {}
    only_read = {}
    seen_values = {}
    to_reload = {}
    # Step 1: for each object, save what the refresh would lose, and choose the attributes to reload.
    for state in instances:
        written = {name for use in uses for name in use.written.get(state, ())}
        only_read[state] = state.unmodified.intersection(state.dict) - written - untouched[state]
        kept_members[state] = KeptMembers(state, only_read[state], changed_tables, deleted_keys)
        overwritten = {name: value for use in uses for name, value in use.overwritten.get(state, {}).items()}
        seen_values[state] = SeenValues(state, only_read[state], overwritten)
        if not state.expired:
            never_loaded = state.unloaded - written
            to_reload[state] = state.unmodified - never_loaded - untouched[state]
    # Step 2: expire and refresh them.
    _expire_touched(session, untouched)

    restored = {state: kept_members[state].before_refresh(instance) for state, instance in instances.items()}
    missing_rows = set()
    with session.no_autoflush:
        for state, names in to_reload.items():
            to_refresh = names - restored[state]
            if to_refresh and not try_refresh(session, instances[state], to_refresh):
                missing_rows.add(state)
    # Step 3: apply the filters of the relationships again.
    for state, instance in instances.items():
        if state not in missing_rows:
            kept_members[state].after_refresh(session, instance, missing_rows)
        elif state.persistent:
            _expire_unchanged(session, state, set())  # so that `get` looks for its row
    # Step 4: unload what the rollback has changed, so that the retry's queries load it again; see `stand_ins`.
    may_unload = {
        state: names - _attributes_to_keep_loaded(state, uses)
        for state, names in to_reload.items()
        if state not in missing_rows
    }
    unload_changed(session, may_unload, seen_values)
    return only_read


def _changed_attributes(state: InstanceState[object]) -> set[str]:
    loadable = {*state.dict, *state.mapper.column_attrs.keys()}  # a write-only relationship is in neither
    return loadable.intersection(state.mapper.attrs.keys()) - state.unmodified


def _attributes_to_keep_loaded(state: InstanceState[object], uses: list[SessionUse]) -> set[str]:
    """Return the attributes that must not be unloaded after their reload.

    The retry would not load what was loaded before the failure, and an ``update()`` sets only loaded attributes.
    """
    loaded_before = set(_earliest(uses).values_before.get(state, ()))
    return loaded_before.union(*(use.set_in_bulk.get(state, ()) for use in uses))


def _earliest(uses: list[SessionUse]) -> SessionUse:
    return min(uses, key=lambda use: use.began_at)


def _untouched_by_all(state: InstanceState[object], uses: list[SessionUse]) -> set[str]:
    return set.intersection(*(use.untouched_attributes(state) for use in uses))


def _expire_all_but_key(session: Session, state: InstanceState[object]) -> None:
    names = [state.mapper.get_property_by_column(column).key for column in state.mapper.primary_key]
    key_values = {name: state.dict[name] for name in names if name in state.dict}
    private.expire_without_cascade(session, state)
    state.dict.update(key_values)


def _expire_unchanged(session: Session, state: InstanceState[object], untouched: set[str]) -> None:
    """Expire the attributes that are neither changed nor `untouched`.

    Make sure that the changed columns get flushed.
    """
    if not state.modified and not untouched:
        _expire_all_but_key(session, state)
        return
    unchanged = state.unmodified
    for name in (state.dict.keys() - unchanged).intersection(state.mapper.column_attrs.keys()):
        flag_modified(state.object, name)  # a flush would skip a value that equals the undone one
    if to_expire := unchanged - untouched:
        session.expire(state.object, to_expire)
