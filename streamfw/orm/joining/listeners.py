"""Delays the ``after_commit`` listeners of a joined session until the commit of the message.

By then, the session may have expired its objects, and a listener for rollbacks may have cleared ``session.info``, where
programs collect their events. So both are restored for the listeners.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from copy import copy
from functools import partial
from inspect import getclosurevars, isfunction
from typing import Final, TypeAlias

from sqlalchemy import inspect
from sqlalchemy.orm import Session
from sqlalchemy.orm.attributes import instance_dict

from streamfw.brokerkit.private.sqlalchemy import withhold_commit_listeners
from streamfw.orm.escapes import warn_once
from streamfw.util.functions import function_of, name_of

__all__ = ["LateListeners"]

Info: TypeAlias = dict[object, object]
Loaded: TypeAlias = dict[int, tuple[object, dict[str, object]]]  # by id, because a model need not be hashable
Listener: TypeAlias = Callable[[Session], object]
_COLLECTIONS: Final = (list, set, dict)
_DELAYED: Final = (
    "Sessions(join=True) delays this after_commit listener until the message's commit, while all other listeners run "
    "at once. If it must keep their order, as for tracking files, pass delay_listeners=False. If it must wait for the "
    "real commit, as for sending mail, pass delay_listeners=True"
)


class LateListeners:
    """The delayed listeners of one transaction's sessions. `delay`: see ``delay_listeners`` of `Sessions`."""

    def __init__(self, delay: bool | None) -> None:
        self._delay = delay
        self._infos: dict[Session, Info] = {}
        self._loaded: Loaded = {}

    def are_waiting(self, session: Session) -> bool:
        """Return whether an earlier commit of `session` was withheld."""
        return session in self._infos

    def withhold(self, session: Session, blocking: bool) -> Callable[[], None] | None:
        """Keep the running commit of `session` from its listeners. Return what calls them, or None without any."""
        if self._delay is False:
            return None
        listeners = withhold_commit_listeners(session)
        if not listeners:
            return None
        if self._delay is None:
            for listener in listeners:
                warn_once(_full_name(listener), _DELAYED)
        info = self._infos.get(session)
        if info is None or not _is_continued(info, session.info):
            info = self._infos[session] = {}
        # Commits share one copy while it only grows. Otherwise a listener would find the earlier events twice.
        for name, value in session.info.items():
            info[name] = copy(value) if isinstance(value, _COLLECTIONS) else value
        for instance in session:
            _, values = self._loaded.setdefault(id(instance), (instance, {}))
            values.update(instance_dict(instance))
        return partial(_tell, session, listeners, info, self._loaded, blocking)


def _full_name(listener: Listener) -> str:
    """SQLAlchemy wraps a listener that has ``named=True`` or ``once=True``."""
    if isfunction(listener) and str(listener.__module__).startswith("sqlalchemy."):
        listener = getclosurevars(listener).nonlocals.get("fn", listener)
    function = function_of(listener)
    name = f"{getattr(function, '__module__', None) or 'builtins'}.{name_of(function)}"
    code = getattr(function, "__code__", None)
    return name if code is None else f"{name} (line {code.co_firstlineno})"


def _is_continued(earlier: Info, now: Mapping[object, object]) -> bool:
    for name, value in earlier.items():
        later = now.get(name)
        if isinstance(value, _COLLECTIONS) and isinstance(later, _COLLECTIONS):
            if not set(map(id, value)) <= set(map(id, later)):
                return False
        elif later is not value:
            return False
    return True


def _tell(session: Session, listeners: list[Listener], info: Info, loaded: Loaded, blocking: bool) -> None:
    while loaded:
        _, (instance, values) = loaded.popitem()
        state = inspect(instance, raiseerr=True)
        if state.detached:  # any other object can load its attributes again
            for name in state.unloaded & values.keys():
                state.dict[name] = values[name]  # `set_committed_value` fails for write-only and composite attributes
    session.info.update(info)
    info.clear()
    is_idle = not blocking and not session.in_transaction()  # a thread may serve its next message at any moment
    try:
        for listener in listeners:
            listener(session)
    finally:
        if is_idle and (transaction := session.get_transaction()) is not None:
            transaction.close()  # a listener has loaded something, on a connection that would not join the next message
