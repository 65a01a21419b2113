"""Delays the ``after_commit`` listeners of a joined session until the commit of the message.

By then, the session may have expired its objects, and a listener for rollbacks may have cleared ``session.info``, where
programs collect their events. So both are restored for the listeners.
"""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from functools import partial
from inspect import getclosurevars, isfunction
from typing import Final, NamedTuple, TypeAlias

from sqlalchemy import inspect
from sqlalchemy.orm import Session
from sqlalchemy.orm.attributes import instance_dict

from streamfw.brokerkit.private.sqlalchemy import withhold_commit_listeners
from streamfw.orm.escapes import warn_once
from streamfw.util.functions import function_of, name_of

Info: TypeAlias = dict[object, object]
Loaded: TypeAlias = dict[int, tuple[object, dict[str, object]]]  # by id, because a model need not be hashable
Listener: TypeAlias = Callable[[Session], object]
_COLLECTIONS: Final = (list, set, dict)
_DELAYED: Final = (
    "Sessions(join=True) delays this after_commit listener until the message's commit, while all other listeners run "
    "at once. If it must keep their order, as for tracking files, pass delay_listeners=False. If it must wait for the "
    "real commit, as for sending mail, pass delay_listeners=True"
)


class _Entry(NamedTuple):
    """A value of ``session.info`` at the last commit, and the saved info that has its copy."""

    original: object
    saved_in: Info


class LateListeners:
    """The delayed listeners of one transaction's sessions. `delay`: see ``delay_listeners`` of `Sessions`."""

    def __init__(self, delay: bool | None) -> None:
        self._delay = delay
        self._infos: dict[Session, Info] = {}
        self._entries: dict[Session, dict[object, _Entry]] = {}
        self._loaded: dict[tuple[Session, int], Loaded] = {}  # by session and call, the latest last

    def are_waiting(self, session: Session) -> bool:
        """Return whether an earlier commit of `session` was withheld."""
        return session in self._infos

    def withhold(self, session: Session, call: int, blocking: bool) -> Callable[[], None] | None:
        """Keep the running commit of `session` from its listeners. Return what calls them, or None without any."""
        if self._delay is False:
            return None
        listeners = withhold_commit_listeners(session)
        if not listeners:
            return None
        if self._delay is None:
            for listener in listeners:
                warn_once(_full_name(listener), _DELAYED)
        loaded = self._loaded.pop((session, call), {})
        self._loaded[session, call] = loaded
        for instance in session:
            _, values = loaded.setdefault(id(instance), (instance, {}))
            values.update(instance_dict(instance))
        return partial(self._tell, session, listeners, self._save_info(session), blocking)

    def forget(self, session: Session, call: int) -> None:
        """Note that the commits of a call are undone. Nothing will restore the info that they have saved.

        Their objects must be freed now. Otherwise they stay in the session, and collide with rows that get their ids.
        """
        self._loaded.pop((session, call), None)
        self._infos.pop(session, None)
        self._entries.pop(session, None)

    def _save_info(self, session: Session) -> Info:
        """Commits share a collection's copy while it only grows. Otherwise a listener would find its events twice."""
        earlier = self._entries.get(session, {})
        continued = {name for name, entry in earlier.items() if _is_continued(name, entry, session.info.get(name))}
        if session not in self._infos or len(continued) < len(earlier):
            self._infos[session] = {}
        info = self._infos[session]

        entries = self._entries[session] = {}
        for name, value in session.info.items():
            is_collection = isinstance(value, _COLLECTIONS)
            is_same_collection = is_collection and name in continued and value is earlier[name].original
            saved_in = earlier[name].saved_in if is_same_collection else info
            saved_in[name] = _snapshot(value)
            entries[name] = _Entry(value, saved_in)
        return info

    def _tell(self, session: Session, listeners: list[Listener], info: Info, blocking: bool) -> None:
        self._restore_objects()
        for name, entry in self._entries.pop(session, {}).items():
            if isinstance(entry.original, _COLLECTIONS):
                session.info.pop(name, None)  # it returns with the commit that has saved it
        session.info.update(info)
        info.clear()

        is_idle = not blocking and not session.in_transaction()  # a thread may serve its next message at any moment
        try:
            for listener in listeners:
                listener(session)
        finally:
            if is_idle and (transaction := session.get_transaction()) is not None:
                transaction.close()  # a listener has taken a connection, which would not join the next message

    def _restore_objects(self) -> None:
        while self._loaded:
            _, loaded = self._loaded.popitem()
            for instance, values in loaded.values():
                _restore_values(instance, values)


def _restore_values(instance: object, values: dict[str, object]) -> None:
    state = inspect(instance, raiseerr=True)
    if state.detached:  # any other object can load its attributes again
        for name in state.unloaded & values.keys():
            state.dict[name] = values[name]  # `set_committed_value` fails for a write-only relationship


def _full_name(listener: Listener) -> str:
    """SQLAlchemy wraps a listener that has ``named=True`` or ``once=True``."""
    if isfunction(listener) and str(listener.__module__).startswith("sqlalchemy."):
        listener = getclosurevars(listener).nonlocals.get("fn", listener)
    function = function_of(listener)
    name = f"{getattr(function, '__module__', None) or 'builtins'}.{name_of(function)}"
    code = getattr(function, "__code__", None)
    return name if code is None else f"{name} (line {code.co_firstlineno})"


def _is_continued(name: object, entry: _Entry, value: object) -> bool:
    saved = entry.saved_in[name]
    if not isinstance(saved, _COLLECTIONS) or not isinstance(value, _COLLECTIONS):
        return value is saved
    if isinstance(saved, dict) and isinstance(value, dict) and value is not entry.original:
        return all(value.get(key) is item for key, item in saved.items())
    return set(map(id, saved)) <= set(map(id, value))


def _snapshot(value: object) -> object:
    """Copy a collection, and those that a dict has as its values."""
    if not isinstance(value, _COLLECTIONS):
        return value
    copied = copy(value)
    if isinstance(copied, dict):
        copied.update({key: copy(item) for key, item in copied.items() if isinstance(item, _COLLECTIONS)})
    return copied
