"""Runs an app on other brokers for a while, and restores it afterwards."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Generator, Iterable, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple, get_args

import msgspec

from streamfw.app import App
from streamfw.broker import Broker, Connection
from streamfw.brokerkit.own_tables.routes import RoutesTables, TableRoutes
from streamfw.config.settings import Settings
from streamfw.contracts.broadcasts import is_broadcast
from streamfw.contracts.logs import SharedDelivery
from streamfw.engine.assembly.built import Built, BuiltSubscriber
from streamfw.engine.listening.readers import BroadcastDelivery
from streamfw.engine.publishing.publisher import Publisher
from streamfw.errors import BuildError, ConfigError, NotRunning
from streamfw.features.shared.options import Shared
from streamfw.memory.source import MemoryDelivery
from streamfw.vocabulary.lifespan import find_state

from ._broker_fields import DeliveryWithFields, has_fields
from ._databases import Named, named_brokers, on_test_database
from ._memory import StandIn

StateGiven = Sequence[object] | Mapping[Any, object]

# The attributes of an app that are replaced. By name, because they are not public.
SET = ("_brokers", "_built", "_lifespan", "_settings", "_on_connect")

NAMED: dict[App, Mapping[str, Named]] = {}
"""The apps that are lent, with the brokers that they had named."""


@contextmanager
def lent(
    app: App,
    brokers: Callable[[Iterable[str]], Mapping[str, Broker]] | None,
    state: StateGiven | None,
    on_connect: Callable[[str, Connection], None],
    *,
    drain_timeout: float,
    wait: float,
) -> Generator[None, None, None]:
    """Within the context, `app` has the brokers that `brokers` creates (None: its own) and this state instead of its
    lifespan. It is built again. `drain_timeout` and `wait` are limited to these seconds."""
    if getattr(app, "_current") is not None or getattr(app, "_on_connect") is not None:  # noqa: B009
        raise NotRunning("the app runs already, or is in a TestApp: a TestApp needs it for itself")
    app._refresh()
    saved = {name: getattr(app, name) for name in SET}
    publishers = [
        (publisher, slot, getattr(publisher, slot))
        for publisher in _publishers(app)
        for slot in Publisher.__slots__
        if hasattr(publisher, slot)  # only `Publisher[T](..)` has a type
    ]
    try:
        named = named_brokers(app)
        NAMED[app] = named
        instead: dict[str, object] = {"_built": None, "_on_connect": on_connect}
        settings = _settings_of(app)
        instead["_settings"] = msgspec.structs.replace(
            settings,
            drain_timeout=min(settings.drain_timeout, drain_timeout),
            wait=wait if settings.wait is None else min(settings.wait, wait),
        )
        if brokers is not None:
            store = [settings.store] if isinstance(settings.store, str) else []  # its URL may come only in production
            instead["_brokers"] = brokers(dict.fromkeys(["default", *settings.brokers, *saved["_brokers"], *store]))
        else:
            instead["_brokers"] = _live_brokers(app, named)
        if state is not None:
            instead["_lifespan"] = _lifespan_of(state)
        for name, value in instead.items():
            setattr(app, name, value)
        yield
    finally:
        NAMED.pop(app, None)
        for name, value in saved.items():
            setattr(app, name, value)
        for publisher, slot, value in publishers:
            setattr(publisher, slot, value)


def _live_brokers(app: App, named: Mapping[str, Named]) -> dict[str, str | Broker]:
    """Return the app's own brokers. Django's test databases replace its real ones."""
    built = {} if app._built is None else app._built.brokers  # the same objects, not others with the same URL
    own = {name: one for name, one in built.items() if not isinstance(one, StandIn)}
    return app._brokers | own | {name: on_test_database(name, one) for name, one in named.items() if one.real}


def _settings_of(app: App) -> Settings:
    try:
        return app.settings
    except ConfigError:
        app.build()  # to report all mistakes together
        raise


class Given(NamedTuple):
    """The URL and the routes that a broker was created or configured with."""

    url: str
    routes: TableRoutes


def given_to(app: App, broker: str) -> Given:
    """Return what a broker of the app was given. Raises `ConfigError` for wrong routes."""
    given = app._brokers.get(broker)
    if isinstance(given, Broker):
        return Given(given.url, TableRoutes(given.routes.given if isinstance(given, RoutesTables) else None))
    configured = app.settings.brokers.get(broker, {})
    try:
        return Given(str(given or configured.get("url") or "memory://"), TableRoutes(configured.get("routes")))
    except ValueError as error:
        raise ConfigError(f"brokers.{broker}", str(error)) from None


def _publishers(app: App) -> list[Publisher[Any]]:
    given: list[object] = getattr(app, "_publishers")  # noqa: B009
    return [one for one in given if isinstance(one, Publisher)]  # `App.build` reports the others


def _lifespan_of(state: StateGiven) -> Callable[[], AsyncIterator[Any]]:
    values = tuple(state.values() if isinstance(state, Mapping) else state)

    async def lifespan() -> AsyncIterator[Any]:
        yield values

    return lifespan


def bind_state(built: Built, state: StateGiven) -> None:
    """Pass the test's own state to handlers: from a mapping by the parameter's type, otherwise by the value's type.

    Raises an `ExceptionGroup` of `BuildError` if a value is missing.
    """
    errors: list[BuildError] = []
    if isinstance(state, Mapping):  # a broker's `Pool` is an annotated type
        state = {get_args(kind)[0] if hasattr(kind, "__metadata__") else kind: one for kind, one in state.items()}
    for one in built.handlers():
        for parameter, kind in one.compiled.states.items():
            if isinstance(state, Mapping):
                value = state.get(kind)
                mistake = None if kind in state else f"state= has nothing under {kind!r}"
            else:
                value, mistake = find_state(tuple(state), kind)
                if mistake is not None:
                    name = getattr(kind, "__name__", repr(kind))
                    mistake += f"; for a fake of another type, say which it stands for: state={{{name}: the fake}}"
            if mistake is None:
                one.compiled.bind(parameter, value)
            else:
                errors.append(BuildError(one.declaration.where, f"parameter {parameter!r}: {mistake}"))
        one.compiled.states = {}
    if errors:
        raise ExceptionGroup("the state given to TestApp is not what handlers take", errors)


def not_in_memory(built: Sequence[BuiltSubscriber], stand_ins: Mapping[str, StandIn]) -> None:
    """Raise an `ExceptionGroup` of `BuildError` for parameters that take a field which messages in memory lack."""
    errors = [
        BuildError(
            handler.declaration.where,
            f"parameter {parameter!r} takes the delivery's {field!r}, which there is none of in memory: give it a "
            "default, use TestApp(app, live=True), or call the handler as the plain function that it is",
        )
        for one in built
        for handler in one.handlers
        for parameter, field in handler.compiled.fields.items()
        if not hasattr(_delivery_type(one, stand_ins[one.broker]), field)
    ]
    if errors:
        raise ExceptionGroup("memory cannot stand in for the broker of these handlers", errors)


def _delivery_type(one: BuiltSubscriber, stand_in: StandIn) -> type:
    if is_broadcast(one.subscription.name):
        return BroadcastDelivery
    if isinstance(one.subscription.source, Shared):
        return SharedDelivery
    return DeliveryWithFields if has_fields(stand_in.real_url, one.subscription) else MemoryDelivery
