"""Finds handlers that are marked, but that the running app does not have.

Handlers are compared by name, file and line, because a module that is imported twice has two copies of each.

A handler is logged only at level INFO if it may belong to another app: the app's module neither defines nor imports it,
or a function there gives it to an `App`. `App.running` looks for forgotten handlers only if the app is created at
module level or in a script.
"""

from __future__ import annotations

import logging
import os
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from types import FrameType, FunctionType
from typing import Any
from weakref import WeakSet

from streamfw.util.functions import location_of, name_of
from streamfw.vocabulary.declaration import MARKED, declarations
from streamfw.vocabulary.router import Router

Handler = Callable[..., Any]
_of_apps: WeakSet[Handlers] = WeakSet()


class Handlers:
    """The handlers and routers that are `given` to one app. `frame` creates the app."""

    def __init__(self, given: list[Handler | Router], frame: FrameType) -> None:
        self._given = given
        self._module = frame.f_globals.get("__name__", "")
        # A test creates its app in a function, and rightly gives it only some handlers.
        self._of_program = self._module == "__main__" or frame.f_code.co_name == "<module>"
        _of_apps.add(self)

    def forgotten(self, whole_process: bool) -> Iterator[tuple[int, str]]:
        """Yield a log level and a text for the handlers that no app has. `whole_process`: the app is all that runs."""
        if not (whole_process or self._of_program):
            return
        if not self._given and threading.current_thread() is not threading.main_thread():  # only publishes: `SyncApp`
            return
        given = {place for handlers in list(_of_apps) for place in _by_place(handlers._given)}
        missing = {place: one for place, one in _by_place(list(MARKED)).items() if place not in given}
        in_sight = self._places_in_sight()
        for place, handler in sorted(missing.items()):
            text = f"{_named(handler)} is marked as a handler, but not given to the app, so it never runs"
            if place in in_sight or (whole_process and not self._given):
                yield logging.WARNING, f"{text}: add it, or its router, to App(..)"
            elif whole_process:
                yield logging.INFO, f"{text} here: add it, or its router, to App(..), unless it belongs to another app"

    def _places_in_sight(self) -> set[str]:
        """Return the places of the handlers that the app's module has, and that no factory of apps there uses.

        Handlers of other modules may belong to an app that is not imported, and those of a factory to one not made.
        """
        values = list(getattr(sys.modules.get(self._module), "__dict__", {}).values())
        of_factories: set[str] = set()
        for value in values:
            if type(value) is FunctionType and "App" in value.__code__.co_names:
                of_factories.update(value.__code__.co_names)
        handlers = _by_place(values, given=False)
        return {place for place, handler in handlers.items() if name_of(handler) not in of_factories}

    def lacking(self, handlers: Iterable[Handler]) -> list[Handler]:
        """Return those of `handlers` that the app does not have."""
        own = _by_place(self._given)
        return [one for place, one in sorted(_by_place(handlers).items()) if place not in own]

    def only_in(self, copy: Handlers) -> list[str]:
        """Return the names of the handlers that `copy` has and these lack."""
        own = _by_place(self._given)
        return [_named(one) for place, one in _by_place(copy._given).items() if place not in own]


def _by_place(values: Iterable[Any], given: bool = True) -> dict[str, Handler]:
    """Return the functions among `values` and in their routers, and those that they wrap. Unless they
    are `given` to an app, other objects are left alone, because a look at them may have effects."""
    found: list[Handler] = []
    for value in values:
        if issubclass(type(value), Router):
            found += [one.handler for one in value.declarations()]
        elif callable(value) and (given or type(value) is FunctionType):
            found += [value, *(one.handler for one in declarations(value))]
    return {f"{name_of(one)} {os.path.basename(location_of(one))}": one for one in found}


def _named(handler: Handler) -> str:
    return f"{name_of(handler)} ({location_of(handler)})"
