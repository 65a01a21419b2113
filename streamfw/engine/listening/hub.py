"""Opens and closes the broadcasts that a running app listens to on one broker."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from contextvars import copy_context
from functools import cache, partial
from typing import Final, cast

from streamfw.broker import Broker, Connection, Health, Source, Subscription
from streamfw.contracts.broadcasts import BROADCAST_PREFIX, Broadcasts, ListenerGroups, lack_of
from streamfw.contracts.supervisor import Supervisor, supervisor_of, within
from streamfw.engine.publishing.path import PublishPath
from streamfw.errors import BrokerError, NotRunning, Unsupported
from streamfw.message import Message
from streamfw.util.conversions import id_text

from .buffer import Buffer
from .feed import Feed
from .readers import HandlerSource, Listener

logger = logging.getLogger("streamfw")
SWEEP = 60.0  # seconds between two searches for the groups of killed processes
ABANDONED = 300.0  # seconds; a source notes once per minute that its group is read
_PATIENCE: Final = 3.0  # seconds for tidying up, when the server may be away
_FOR_HANDLER: Final = 10_000  # messages


class Hub:
    """The feeds of one broker. Each stays open until `close`, because listeners come and go with every websocket.

    `subscribed`: the names of the app's handlers on this broker. `failed` is called with an error that ends a feed.
    """

    def __init__(
        self,
        broker: Broker,
        connection: Callable[[], Connection],
        path: PublishPath,
        subscribed: set[str],
        failed: Callable[[BaseException], None],
    ) -> None:
        self._broker = broker
        self._has_groups = issubclass(broker.connection_type or object, ListenerGroups)
        self._connection = connection
        self._published = path.preparer.broadcasts
        self._decoder = cache(path.codec.decoder)
        self._subscribed = subscribed
        self._failed = failed
        self._feeds: dict[str, Feed] = {}
        self._opened_before: set[Subscription] = set()
        self._context = copy_context()  # a feed must not inherit the transaction of its first listener
        self._closed = False
        supervisor_of(self).on_failure(failed)

    @asynccontextmanager
    async def listen(self, name: str, kind: object, key: object, most: int) -> AsyncIterator[AsyncIterator[object]]:
        """See `App.listen`."""
        key = id_text(key)
        if key is not None and not isinstance(key, str):
            raise ValueError(f"key={key!r}: text, or None for all keys; write key=str(..)")
        if type(most) is not int or most < 1:
            raise ValueError(f"buffer={most!r}: a number of messages, at least 1")
        buffer = Buffer(key, most)
        listener = Listener(name, buffer, None if kind is Message else self._decoder(kind))
        feed = self._feed(name)
        await feed.add(buffer)
        try:
            yield listener
        finally:
            feed.remove(buffer)

    async def open(self, subscription: Subscription) -> Source:
        """Open the source of a handler, as `Connection.open` does."""
        buffer = Buffer(None, _FOR_HANDLER, subscription.max_bytes)
        feed = self._feed(subscription.name)
        await feed.add(buffer)
        if subscription in self._opened_before:
            buffer.restart("it was paused")
        self._opened_before.add(subscription)
        return HandlerSource(feed, buffer, subscription.ordered_by is not None)

    def _feed(self, name: str) -> Feed:
        if self._closed:
            raise NotRunning(f"the app is ending, so nobody can listen to {name!r}")
        if name in self._feeds and self._feeds[name].refusal is None:
            return self._feeds[name]
        if lack := lack_of(self._broker):
            raise Unsupported(lack)
        if (plain := name.removeprefix(BROADCAST_PREFIX)) not in self._subscribed:
            self._published.namesakes.add(plain)
        self._feeds[name] = self._context.run(Feed, name, partial(self._source, name), supervisor_of(self).child())
        return self._feeds[name]

    @asynccontextmanager
    async def _source(self, name: str) -> AsyncIterator[Source]:
        group = f"listener-{os.urandom(8).hex()}"
        await self._tidy("")  # a first group would get the messages that another client has stored without a group
        source = await cast(Broadcasts, self._connection()).open_broadcast(Subscription(name, group))
        supervisor_of(source).on_failure(self._failed)
        try:
            yield source
        finally:
            await source.close()
            await supervisor_of(source).close(_PATIENCE)
            await self._tidy(group)

    def health(self) -> Health:
        """Return the first problem of a feed. Thread-safe."""
        found = [feed.health() for feed in list(self._feeds.values())]
        return next((health for health in found if not health.ok), Health(True))

    def dropped(self) -> dict[str, int]:
        """Return how many messages slow listeners have lost, by the name of the broadcast. Thread-safe."""
        return {feed.name: feed.dropped for feed in list(self._feeds.values())}

    def start_sweeping(self, tasks: Supervisor) -> None:
        """Remove the groups of killed processes until `tasks` ends. There may be no listener left to do that."""
        if self._has_groups and not self._broker.process_local:
            tasks.child().repeat("removing abandoned listeners", self._sweep, SWEEP, first=SWEEP)

    async def _sweep(self) -> None:
        if self._feeds or self._subscribed or self._published.any:
            await cast(ListenerGroups, self._connection()).remove_listeners("", ABANDONED)

    async def _tidy(self, group: str) -> None:
        if not self._has_groups:
            return
        try:
            await within(_PATIENCE, cast(ListenerGroups, self._connection()).remove_listeners(group, ABANDONED))
        except BrokerError as error:
            logger.debug("former listeners are left to a later sweep: %s", error)

    async def close(self) -> None:
        """End all listeners. Calling it again does nothing."""
        if self._closed:
            return
        self._closed = True
        await asyncio.gather(*(feed.close() for feed in self._feeds.values()))
        if self._published.any and not self._feeds:  # a short program never reaches the periodic sweep
            await self._tidy("")
