"""Chooses the broker of a command: ``--broker``, the broker of ``--app``, or the configured ``default``."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable, Sequence
from typing import Generic, TypeVar, cast

from msgspec.structs import replace

from streamfw.app import App
from streamfw.app.places import note_store
from streamfw.app.sandbox import current_sandbox
from streamfw.app.table_search import tables_in_store
from streamfw.app.templates import finder_at
from streamfw.broker import Broker, Connection, Subscription
from streamfw.brokerkit.option_errors import near
from streamfw.config.brokers import make_broker, options_for
from streamfw.config.reading import read
from streamfw.contracts.administration import Administration
from streamfw.engine.assembly.built import Built
from streamfw.errors import Unsupported
from streamfw.observe.depths import Place, missing_data, require_data
from streamfw.outbox.outbox import queue_of

from .app_loading import TASKS, load_app, tasks_app
from .output import CommandError, warn, warn_of_placeholders

__all__ = [
    "BrokerKind",
    "Place",
    "app_of_settings",
    "broker_of_command",
    "built_of",
    "missing_data",
    "not_memory",
    "on_broker",
    "place_of",
    "places_of",
    "places_to_change",
    "require_queue",
]

T = TypeVar("T")
B = TypeVar("B", bound=Broker)
C = TypeVar("C", bound=Connection)


def broker_of_command(url: str | None) -> Broker:
    """Return the broker at `url`, or the configured default. Raises `ConfigError`, or `CommandError` if there is
    none."""
    settings, errors = read()
    if errors:
        raise errors[0]
    configured = settings.brokers.get("default", {})
    if url is None:
        if not configured.get("url"):
            raise CommandError(
                "no broker is configured: give --broker URL or --app MODULE:APP, set STREAMFW_BROKERS__DEFAULT__URL, "
                "or write brokers.default.url into streamfw.toml"
            )
        warn_of_placeholders(configured, "brokers", "default")
        url = str(configured["url"])
    if (sandbox := current_sandbox()) is not None and (stand_in := sandbox.stand_ins(App(broker=url)).get("default")):
        return stand_in
    return make_broker("brokers.default", url, options_for(url, configured))


def app_of_settings(url: str | None) -> App:
    """Return the app of a command without ``--app``: that of Django's tasks, or one without handlers."""
    app = load_app(TASKS) if url is None and tasks_app() else App()
    # They may name the handlers of another app.
    app.settings.subscribers = {}
    app.settings.only = None
    return app


def built_of(url: str | None, app: str | None, whole: bool = False) -> Built:
    """Build `app`, or `app_of_settings`. `url` replaces its default broker. `whole`: with
    the subscribers that the configuration leaves to other processes."""
    loaded = app_of_settings(url) if app is None else load_app(app)
    if whole:
        settings = loaded.settings
        settings.only = None
        settings.subscribers = {name: replace(one, enabled=True) for name, one in settings.subscribers.items()}
        loaded._changed()
    if url is not None:
        loaded.use(url)
    built = loaded.build()
    if built.tables.in_doubt and not any(map(missing_data, built.brokers.values())):
        return loaded._with_tables_in_store(asyncio.run(tables_in_store(built)))
    return built


def built_with_store(url: str | None, app: str | None, whole: bool = False) -> Built | None:
    """Return the app, or one without handlers if a store is configured. None: a command has only a broker."""
    if app is None and read()[0].store is None:
        return None
    return built_of(url, app, whole)


def subscriptions_of(built: Built, broker: str) -> list[Subscription]:
    """Return an app's subscriptions to one of its brokers, also those that run in other processes."""
    running = [one.subscription for one in built.subscribers if one.broker == broker]
    return running + [one.subscription for one in built.left_out if one.broker == broker]


def places_of(url: str | None, app: str | None) -> list[Place]:
    """Return the broker at `url`, all brokers of `app`, or else the configured default broker and store. If both
    arguments are given, `url` replaces the default broker of `app`."""
    has_app = app is not None or (url is None and tasks_app() is not None)
    if not has_app and (url is not None or read()[0].store is None):
        return [Place(broker_of_command(url))]
    built = built_of(url, app)
    outboxes = [queue_of(name) for name, path in built.publish_paths.items() if path.waiting is not None]
    places = [
        Place(
            broker,
            [one.subscription for one in built.subscribers if one.broker == name],
            name,
            outboxes=outboxes if name == built.store else (),
            left_out=[one.subscription for one in built.left_out if one.broker == name],
            of_templates=finder_at(built, name),
        )
        for name, broker in built.brokers.items()
        if has_app or name in ("default", built.store)
    ]
    note_store(places, built)
    return places


def places_to_change(url: str | None, app: str | None) -> list[Place]:
    """Like `places_of`, but with `url` only that broker, so that a command changes no other one."""
    places = places_of(url, app)
    if url is None:
        return places
    named = _default(places)
    alike = [one for place in places if type(place.broker) is type(named.broker) for one in place.subscriptions]
    return [Place(named.broker, named.subscriptions or alike, left_out=named.left_out, of_templates=named.of_templates)]


def place_of(name: str, url: str | None, app: str | None) -> Place:
    """Return the broker that `name` belongs to: the one at `url`, one that a subscriber of `app` reads it from, in
    any process, one at which `app` publishes to it, or the default."""
    places = places_to_change(url, app)
    for place in places:
        place.subscriptions = [*place.subscriptions, *(one for one in place.left_out if _reads(one, name))]
        place.adopt([name])
    stores = [place for place in places if place.outboxes and name.startswith((queue_of(""), "schedule."))]
    found = _reading(name, places) or stores
    if not found and len(places) > 1:
        targets = _publishing(name, built_of(url, app))
        found = [] if "default" in targets else [place for place in places if place.broker_name in targets]
    return _one_of(found or [_default(places)])


def _reads(subscription: Subscription, name: str | None) -> bool:
    return bool(name) and name in (subscription.name, subscription.dead_letter)


def _reading(name: str | None, places: Sequence[Place]) -> list[Place]:
    return [place for place in places if any(_reads(one, name) for one in (*place.subscriptions, *place.left_out))]


def _publishing(name: str, built: Built) -> set[str]:
    """Return the brokers at which an app declares that it publishes to `name`."""
    targets = [built.place_of(one) for one in built.publishers]
    targets += [one.place_of(to) for one in built.subscribers if (to := one.declaration.publishes) is not None]
    targets += [(broker, moved) for moved, broker in built.tables.moved.items()]
    return {broker for broker, target in targets if target == name}


def _default(places: Sequence[Place]) -> Place:
    return next((place for place in places if place.broker_name == "default"), places[0])


def _one_of(places: Sequence[Place]) -> Place:
    """Return the first one, and say so if there was a choice."""
    first, *others = places
    if others:
        names = ", ".join(repr(one.broker_name) for one in others)
        print(f"This is broker {first.broker_name!r}. For {names}, give --broker URL.", file=sys.stderr)
    return first


def on_broker(broker: Broker, do: Callable[[Connection], Awaitable[T]]) -> T:
    """Connect, and return what `do` returns. Raises `CommandError` instead of creating a database."""
    require_data(broker)

    async def connected() -> T:
        async with broker.connect() as connection:
            return await do(connection)

    return asyncio.run(connected())


async def require_queue(connection: Connection, name: str, subscriptions: Sequence[Subscription] = ()) -> None:
    """Raise `CommandError` if there is no queue with this name. Dead letters may not have one yet."""
    origin = name.removesuffix(".dead")
    known = [*subscriptions, Subscription(origin, dead_letter=name)]
    try:
        names = {one.name for one in await Administration.of(connection).queues(known)}
    except Unsupported:
        return
    if name not in names and (origin == name or origin not in names):
        raise CommandError(f"there is no queue {name!r}{near(name, sorted(names))}")


class BrokerKind(Generic[B, C]):
    """Gives the commands of a package its own classes of broker and connection. `example`: a URL, for errors."""

    def __init__(self, broker: type[B], connection: type[C], example: str) -> None:
        self._broker = broker
        self._example = example

    def places(self, url: str | None, app: str | None) -> list[tuple[B, Place]]:
        """Return the brokers of this kind that ``--broker`` and ``--app`` name. Raises `CommandError` for none."""
        places = places_to_change(url, app)
        if found := [(place.broker, place) for place in places if isinstance(place.broker, self._broker)]:
            return found
        kind = self._broker.__name__.removesuffix("Broker")
        raise CommandError(f"{places[0].broker.describe()} is not {kind}: name one with --broker {self._example}")

    def broker(self, url: str | None, app: str | None, name: str | None = None) -> B:
        """Return the one from which `name` is read, or the first. Warn if the app reads `name` from another kind of
        broker, as after a move."""
        places = [place for _, place in self.places(url, app)]
        if name and not _reading(name, places) and (others := _reading(name, places_to_change(url, app))):
            warn(f"the app reads {name!r} from {others[0].broker.describe()}, so this does not concern its subscribers")
        return cast(B, _one_of(_reading(name, places) or places).broker)

    def on(self, broker: B, do: Callable[[C], Awaitable[T]]) -> T:
        """Connect, and return what `do` returns."""
        return on_broker(broker, lambda connection: do(cast(C, connection)))


def not_memory(broker: Broker, doing: str) -> Broker:
    """Return `broker`, unless its messages would be lost with this process. `doing`: the command, for the error."""
    if broker.process_local:
        raise CommandError(
            f"{doing} {broker.describe()}: its messages live in one process, and this command's ends at once; name a "
            "broker that processes share with --broker URL"
        )
    return broker
