"""The members that `App` had in earlier releases.

They still work, with a deprecation warning. A class decorator adds them at run time, so that `App`'s own source lists
only the current members.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

from streamfw.component import Component
from streamfw.deprecated import warn
from streamfw.deprecated.members import C
from streamfw.deprecated.removed import Injector


def with_deprecated_members(cls: C) -> C:
    """Add the deprecated members ``inject``, ``built``, ``inboxes`` and ``pumps`` to the class `App`."""

    def inject(self: Any, injector: Injector | Component) -> None:
        warn("App.inject", "App(components=[..]) or App.add_component")
        self.add_component(as_component(injector))

    def add_property(name: str, read: Callable[[Any], object]) -> None:
        def get(self: object) -> object:
            warn(f"App.{name}", "App.snapshot()")
            return read(self)

        setattr(cls, name, property(get))

    cast(Any, cls).inject = inject
    add_property("built", lambda app: app._build_cache.built)
    add_property("inboxes", lambda app: list(app._current_run.connections.inboxes.values()) if app._current_run else [])
    add_property("pumps", lambda app: app._current_run.pumps.open if app._current_run else [])
    return cls


def as_component(injector: Injector | Component) -> Component:
    """Return a component that fills the parameters of handlers with `injector`.

    `Injector` is the deprecated interface for that job. Its `key` corresponds to `Component.claim`, and its `call` to
    `Component.fill`.
    """
    if isinstance(injector, Component):
        return injector
    methods = {"claim": staticmethod(injector.key), "fill": staticmethod(injector.call)}
    # Create and instantiate a subclass of `Component`. It gets the name of the injector's class, because errors and
    # health name a component by its class.
    component: Component = type(type(injector).__name__, (Component,), methods)()
    return component
