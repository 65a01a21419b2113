"""Classes and functions of earlier releases whose successors have another shape."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Hashable, Sequence
from typing import Any, Protocol, runtime_checkable

from streamfw.brokerkit.urls import _host_and_port
from streamfw.component import Component
from streamfw.engine.runtime.pump import Pump
from streamfw.observe.health import AppHealth

_Handler = Callable[[Sequence[object]], Awaitable[Any]]


@runtime_checkable
class Placed(Protocol):
    """See `streamfw.broker.NamesQueue`."""

    def place(self, group: str) -> Hashable: ...


class Injector(Protocol):
    """See `Component.claim` and `Component.fill`."""

    def key(self, parameter: inspect.Parameter, hint: Any, /) -> object | None: ...

    async def call(self, message: Any, keys: Sequence[Any], handler: _Handler, /) -> Any: ...


def as_component(injector: Injector | Component) -> Component:
    """Return the component that fills parameters with `injector`."""
    if isinstance(injector, Component):
        return injector
    methods = {"claim": staticmethod(injector.key), "fill": staticmethod(injector.call)}
    component: Component = type(type(injector).__name__, (Component,), methods)()
    return component


def health_of(started: bool, failure: BaseException | None, pumps: Sequence[Pump]) -> AppHealth:
    """See `App.health`."""
    places = [pump.plan.where for pump in pumps]
    subscribers = {
        where + (f" in group {pump.plan.subscription.group!r}" if places.count(where) > 1 else ""): pump.health()
        for where, pump in zip(places, pumps, strict=True)
    }
    ok = started and failure is None and all(one.ok for one in subscribers.values())
    return AppHealth(ok, subscribers, None if failure is None else f"{type(failure).__name__}: {failure}")


host_and_port = _host_and_port
