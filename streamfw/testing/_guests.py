"""Lets apps publish on connections that are not their own.

A *host* has open connections in one event loop. For each app that publishes there, it runs a *copy* on those
connections. The copy has the app's codec, middleware and components, but no subscribers, relays or lifespan. So the
app itself never starts, and stays free for a test app.
"""

from __future__ import annotations

import asyncio
import copy
from abc import ABC, abstractmethod
from collections.abc import Coroutine, Mapping
from contextvars import Context
from typing import Any, NamedTuple, TypeVar

from msgspec.structs import replace

from streamfw.app import App
from streamfw.broker import Broker, Connection
from streamfw.engine.publishing.publisher import Publisher
from streamfw.outbox.outbox import Outbox
from streamfw.util.locks import SetupLock

from ._databases import Named, named_brokers

T = TypeVar("T")


class Place(NamedTuple):
    """A broker of a host, and its open connection. None: the copy connects by itself."""

    broker: Broker
    connection: Connection | None


async def in_loop(loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, T]) -> T:
    """Await `work` in `loop`, which may be that of another thread."""
    if asyncio.get_running_loop() is loop:
        return await work
    return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, loop))


class Host(ABC):
    """Its async methods are called in `loop`. `name` replaces that of its guests, so that its relays send on what
    they store."""

    def __init__(self, loop: asyncio.AbstractEventLoop, name: str | None = None) -> None:
        self.loop = loop
        self._name = name
        self._guests: dict[App, _Guest] = {}

    @abstractmethod
    def place_for(self, app: App, name: str, named: Named) -> Place | None:
        """Return what replaces a broker of `app`. None: nothing does. Call it in `loop`."""

    def running_copy(self, app: App) -> App | None:
        """Return the copy of `app`, if it is ready and up to date. Thread-safe."""
        guest = self._guests.get(app)
        return guest.copy if guest is not None and guest.changes == app._changes else None

    async def copy_of(self, app: App) -> App:
        """Return the running copy of `app`. Raises what its start raises."""
        guest = self._guests.get(app)
        if guest is not None and (guest.changes != app._changes or guest.task.done()):
            await self.dismiss(app)
        if app not in self._guests:
            self._guests[app] = _Guest(app, self)
        return await asyncio.shield(self._guests[app].started)

    async def dismiss(self, app: App) -> None:
        """End the copy of `app`, if there is one."""
        if (guest := self._guests.pop(app, None)) is not None:
            await guest.end()

    async def close(self) -> None:
        """End all copies."""
        while self._guests:
            await self.dismiss(next(reversed(self._guests)))

    def make_copy(self, app: App) -> App:
        """Return a copy of `app` that has not started."""
        places = {name: self.place_for(app, name, named) for name, named in named_brokers(app).items()}
        return _publishing_copy(app, self._name, {name: place for name, place in places.items() if place})


def _publishing_copy(app: App, name: str | None, places: Mapping[str, Place]) -> App:
    made = copy.copy(app)
    made._lock = SetupLock()
    made._built = None
    made._current = None
    made._lifespan = None
    made._outdated = False
    made._on_connect = lambda broker, connection: None
    made._brokers = app._brokers | {each: place.broker for each, place in places.items()}
    made._borrowed = {each: place.connection for each, place in places.items() if place.connection is not None}
    settings, mistakes = app._read()
    if not mistakes:  # otherwise the build reports them
        wait = 10.0 if settings.wait is None else settings.wait
        made._settings = replace(settings, name=name or settings.name, only=[], watchdog=None, wait=wait)
    if app._outbox is not None or settings.store is not None:
        made._outbox = replace(app._outbox or Outbox(), relay=False)
    return made


class _Guest:
    """The run of one copy. `copy` is set while it runs."""

    def __init__(self, app: App, host: Host) -> None:
        self.changes = app._changes
        self.copy: App | None = None
        self.started: asyncio.Future[App] = host.loop.create_future()
        self._stop = asyncio.Event()
        # Without the context of the first publish, which may be that of a handler in a transaction.
        self.task = host.loop.create_task(self._run(app, host), name="streamfw guest", context=Context())

    async def _run(self, app: App, host: Host) -> None:
        publishers = [one for one in app._publishers if isinstance(one, Publisher)]
        before = [one._publish_path for one in publishers]
        try:
            made = host.make_copy(app)
            paths = made.build().publish_paths.values()
            async with made.running(on_failure=lambda error: None):
                self.copy = made
                self.started.set_result(made)
                await self._stop.wait()
        except Exception as error:
            if self.started.done():
                raise
            self.started.set_exception(error)
            return
        finally:
            self.copy = None
            self.started.cancel()
        for publisher, path in zip(publishers, before, strict=True):
            if publisher._publish_path in paths:
                publisher._publish_path = path

    async def end(self) -> None:
        await asyncio.wait([self.started])
        self._stop.set()
        await self.task
