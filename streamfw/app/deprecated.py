"""The members that `App` had in earlier releases."""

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
    add_property("built", lambda app: app._built)
    add_property("inboxes", lambda app: list(app._current_run.inboxes.values()) if app._current_run else [])
    add_property("pumps", lambda app: app._current_run.pumps if app._current_run else [])
    return cls


def as_component(injector: Injector | Component) -> Component:
    """Return the component that fills parameters with `injector`."""
    if isinstance(injector, Component):
        return injector
    methods = {"claim": staticmethod(injector.key), "fill": staticmethod(injector.call)}
    component: Component = type(type(injector).__name__, (Component,), methods)()
    return component
