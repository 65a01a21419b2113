"""Delays the ``after_commit`` listeners of a session until the commit of the message.

In a handler's transaction, a session's ``commit()`` is not real: the message may still be rolled back. A listener that
sends mail must not run yet. So `withhold` takes the listeners out of that commit, and returns a function that calls
them after the real one.

By then, the session may have expired its objects, and a listener for rollbacks may have cleared ``session.info``, where
programs collect their events. So both are saved at the session's commit, and restored for the listeners.
"""

from collections.abc import Callable
from copy import copy
from functools import partial
from inspect import getclosurevars, isfunction
from typing import Final, NamedTuple, NoReturn, TypeAlias, cast
from weakref import WeakKeyDictionary

from sqlalchemy import inspect
from sqlalchemy.orm import Session
from sqlalchemy.orm.attributes import instance_dict

from streamfw.private.sqlalchemy import commit_listeners, withhold_commit_listeners
from streamfw.util.functions import function_of, name_of

SessionInfo: TypeAlias = dict[object, object]
# Each object with its attributes, by id, because a model need not be hashable.
LoadedValues: TypeAlias = dict[int, tuple[object, dict[str, object]]]
Listener: TypeAlias = Callable[[Session], object]
_Collection: TypeAlias = list[object] | set[object] | dict[object, object]
_COLLECTIONS: Final = (list, set, dict)
_UNDECIDED: Final = (
    "choose when the after_commit listener {} runs, because commit() and begin_nested() in a transactional handler "
    "store nothing yet. If it must wait for the real commit, as for sending mail, pass delay_listeners=True to "
    "Sessions. If it must keep its order with the other listeners, as for tracking files, pass delay_listeners=False. "
    "In an app without a sessionmaker, write App(components=[Sessions(delay_listeners=..)])"
)


class _InfoEntry(NamedTuple):
    """One entry of ``session.info`` at the last commit: the program's own value, and the saved dict that has a copy of
    it.
    """

    original: object
    saved_in: SessionInfo


class DelayedListeners:
    """The delayed listeners of one transaction's sessions. `delay`: see ``delay_listeners`` of `Sessions`."""

    def __init__(self, delay: bool | None) -> None:
        self._delay = delay
        # The copy of `session.info` that the latest commit's listeners get.
        self._saved_infos: dict[Session, SessionInfo] = {}
        self._entries: dict[Session, dict[object, _InfoEntry]] = {}  # by the keys of `session.info`
        self._loaded_values: dict[tuple[Session, int], LoadedValues] = {}  # by session and call, the latest last
        self._first_infos: WeakKeyDictionary[Session, SessionInfo] = WeakKeyDictionary()

    def record_first_use(self, session: Session) -> None:
        """Record what ``session.info`` has before a message adds its events."""
        if self._delay and session.info:
            self._first_infos[session] = {name: _snapshot(value) for name, value in session.info.items()}

    def remove_events(self, session: Session) -> None:
        """Take the events of withheld commits out of the ``info`` of a session that goes on to other work.

        Their listeners would have done that. Otherwise the retry, or the next message, would tell them again.
        """
        first_info = self._first_infos.pop(session, {})
        for name, entry in self._entries.get(session, {}).items():
            if session.info.get(name) is entry.original and isinstance(entry.original, _COLLECTIONS):
                _remove_added(entry.original, first_info.get(name), entry.saved_in.get(name))
                if not entry.original and name not in first_info:
                    del session.info[name]

    def has_withheld(self, session: Session) -> bool:
        """Return whether an earlier commit of `session` was withheld."""
        return session in self._saved_infos

    def withhold(self, session: Session, call: int, fail: Callable[[str], NoReturn]) -> Callable[[bool], None] | None:
        """Keep the running commit of `session` from calling its listeners.

        Return a function that calls them later, or None if no listener is delayed. `call` identifies the handler's
        call. `fail` refuses a listener for which the program has not chosen. The function's argument says whether other
        work has taken the session meanwhile.
        """
        if self._delay is False:
            return None
        listeners = commit_listeners(session)
        if not listeners:
            return None
        if self._delay is None:
            fail(describe_undecided(listeners))
        withhold_commit_listeners(session, listeners)
        # Save the loaded attributes of every object. Popping and inserting again moves this entry to the end.
        loaded = self._loaded_values.pop((session, call), {})
        self._loaded_values[session, call] = loaded
        for instance in session:
            _, values = loaded.setdefault(id(instance), (instance, {}))
            values.update(instance_dict(instance))
        return partial(self._call_listeners, session, listeners, self._save_info(session))

    def forget(self, session: Session, call: int) -> None:
        """Drop the objects and the info that the commits of a call have saved, because middleware has undone them."""
        self.remove_events(session)
        self._loaded_values.pop((session, call), None)
        self._saved_infos.pop(session, None)
        self._entries.pop(session, None)

    def _save_info(self, session: Session) -> SessionInfo:
        """Return a copy of ``session.info`` for the listeners of this commit.

        A listener normally removes the events that it has processed. Because it is delayed, a second commit still finds
        the events of the first in the same collection, and a second copy would repeat them. So commits share one copy
        of a collection for as long as it only grows.
        """
        earlier_entries = self._entries.get(session, {})
        continued_keys = {
            name
            for name, entry in earlier_entries.items()
            if _is_unchanged_or_grown(name, entry, session.info.get(name))
        }
        # Start a new saved dict if any entry was replaced, was removed or has lost items since the last commit.
        if session not in self._saved_infos or len(continued_keys) < len(earlier_entries):
            self._saved_infos[session] = {}
        info = self._saved_infos[session]

        entries = self._entries[session] = {}
        for name, value in session.info.items():
            is_collection = isinstance(value, _COLLECTIONS)
            is_same_collection = is_collection and name in continued_keys and value is earlier_entries[name].original
            saved_in = earlier_entries[name].saved_in if is_same_collection else info
            saved_in[name] = _snapshot(value)
            entries[name] = _InfoEntry(value, saved_in)
        return info

    def _call_listeners(self, session: Session, listeners: list[Listener], info: SessionInfo, is_taken: bool) -> None:
        """Restore the objects and ``session.info`` as they were at the commit, and call the listeners."""
        self._restore_objects()
        if is_taken:  # Another thread is using it, so the listeners get a substitute.
            session = Session(session.bind)
        # Remove the program's own collections. Each is put back, as a copy, for the commit that has saved it.
        for name, entry in self._entries.pop(session, {}).items():
            if isinstance(entry.original, _COLLECTIONS):
                session.info.pop(name, None)  # it returns with the commit that has saved it
        session.info.update(info)
        info.clear()  # a later commit that shares this dict must not get the events again

        is_idle = not session.in_transaction()
        try:
            for listener in listeners:
                listener(session)
        finally:
            if is_idle and (transaction := session.get_transaction()) is not None:
                transaction.close()  # a listener has taken a connection, which would not join the next message

    def _restore_objects(self) -> None:
        while self._loaded_values:
            _, loaded = self._loaded_values.popitem()
            for instance, values in loaded.values():
                _restore_values(instance, values)


def _restore_values(instance: object, values: dict[str, object]) -> None:
    """Give a detached object back the `values` that have expired since."""
    state = inspect(instance, raiseerr=True)
    if state.detached:  # any other object can load its attributes again
        for name in state.unloaded & values.keys():
            state.dict[name] = values[name]  # `set_committed_value` fails for a write-only relationship


def describe_undecided(listeners: list[Listener]) -> str:
    """Return the refusal of ``after_commit`` listeners without ``delay_listeners``."""
    return _UNDECIDED.format(", ".join(map(_full_name, listeners)))


def _full_name(listener: Listener) -> str:
    """Return the module, name and line of a listener, for an error.

    SQLAlchemy wraps a listener that has ``named=True`` or ``once=True``.
    """
    if isfunction(listener) and str(listener.__module__).startswith("sqlalchemy."):
        listener = getclosurevars(listener).nonlocals.get("fn", listener)
    function = function_of(listener)
    name = f"{getattr(function, '__module__', None) or 'builtins'}.{name_of(function)}"
    code = getattr(function, "__code__", None)
    return name if code is None else f"{name} (line {code.co_firstlineno})"


def _is_unchanged_or_grown(name: object, entry: _InfoEntry, value: object) -> bool:
    """Return whether `value` is the saved value of the key `name`, or a collection that still has all of its items."""
    saved = entry.saved_in[name]
    if not isinstance(saved, _COLLECTIONS) or not isinstance(value, _COLLECTIONS):
        return value is saved
    if isinstance(saved, dict) and isinstance(value, dict) and value is not entry.original:
        return all(value.get(key) is item for key, item in saved.items())
    return set(map(id, saved)) <= set(map(id, value))


def _remove_added(collection: _Collection, before: object, after: object) -> None:
    """Remove the items or keys from `collection` that are in its snapshot `after`, but not in the earlier `before`."""
    if not isinstance(after, _COLLECTIONS):  # its listeners have run
        return
    earlier_items = before if isinstance(before, _COLLECTIONS) else ()
    added = set(map(id, after)) - set(map(id, earlier_items))
    if isinstance(collection, list):
        collection[:] = [item for item in collection if id(item) not in added]
    elif isinstance(collection, set):
        collection -= {item for item in collection if id(item) in added}
    else:
        for key in list(collection):
            if id(key) in added:
                del collection[key]
            elif isinstance(collection[key], _COLLECTIONS) and isinstance(before, dict) and isinstance(after, dict):
                _remove_added(cast(_Collection, collection[key]), before.get(key), after.get(key))


def _snapshot(value: object) -> object:
    """Copy a collection, and those that a dict has as its values."""
    if not isinstance(value, _COLLECTIONS):
        return value
    copied = copy(value)
    if isinstance(copied, dict):
        copied.update({key: copy(item) for key, item in copied.items() if isinstance(item, _COLLECTIONS)})
    return copied
