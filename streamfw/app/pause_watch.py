"""Reads the stored pauses of a running app; see `pausing`."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from functools import partial
from typing import Final

from streamfw.broker import Connection
from streamfw.contracts.store.pauses import GroupPause, PauseStore
from streamfw.contracts.supervisor import Supervisor
from streamfw.engine.assembly.built import Built, BuiltSubscriber
from streamfw.errors import BrokerError, BrokerRefused

from . import pausing

logger = logging.getLogger("streamfw")
_RARELY: Final = 60.0  # seconds between two readings while the sources themselves would report a pause


class _Keeper:
    """One database with pauses. `groups`: the subscribers whose pauses it keeps, by their `id`.
    `unread`: those of them that were added since the last reading began."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.groups: dict[int, tuple[BuiltSubscriber, GroupPause]] = {}
        self.unread: set[int] = set()
        self.read_at = 0.0
        self.has_warned = False
        self.reading = asyncio.Lock()  # an older answer must not replace a newer one


class PauseWatch:
    """Reads the pauses with one statement per database. While a database is away, its last answer holds.

    - `connection` returns an open connection, or raises `BrokerError`.
    - `follow` is called with each subscriber after a reading.
    - `is_idle` returns whether a subscriber has an open source and no message.
    """

    def __init__(
        self,
        built: Built,
        connection: Callable[[str], Connection],
        follow: Callable[[BuiltSubscriber], None],
        is_idle: Callable[[BuiltSubscriber], bool],
    ) -> None:
        self._connection = connection
        self._follow = follow
        self._is_idle = is_idle
        self._keepers: dict[str, _Keeper] = {}
        self._of_broker: dict[str, _Keeper] = {}
        self._paused: set[int] = set()  # by `id`, because subscribers are not hashable
        self._brokers = built.brokers
        for one in built.declared():
            name = pausing.keeper_of(one.broker, built.brokers, built.store)
            if name is not None and built.brokers[name].offers(PauseStore):
                self._of_broker[one.broker] = self._keepers.setdefault(name, _Keeper(name))
        for one in built.subscribers:
            self.add(one)

    def add(self, one: BuiltSubscriber) -> None:
        """Include a subscriber in the next readings."""
        if (keeper := self._of_broker.get(one.broker)) is not None:
            keeper.groups[id(one)] = one, pausing.pause_of(one.subscription, one.broker, self._brokers[one.broker])
            keeper.unread.add(id(one))

    def remove(self, one: BuiltSubscriber) -> None:
        """Undo `add`."""
        self._paused.discard(id(one))
        if (keeper := self._of_broker.get(one.broker)) is not None:
            keeper.groups.pop(id(one), None)
            keeper.unread.discard(id(one))

    def holds(self, one: BuiltSubscriber) -> bool:
        """Return whether a subscriber's group was paused at the last reading."""
        return id(one) in self._paused

    async def read(self, broker: str) -> None:
        """Read the pauses of the groups at a broker. Raises `BrokerError`, but only warns of a refusal, because an app
        must run before its database is migrated."""
        if (keeper := self._of_broker.get(broker)) is not None:
            await self._read(keeper)

    async def read_added(self, broker: str) -> None:
        """Like `read`, only for the subscribers that no reading has covered yet. Those added together share one."""
        if (keeper := self._of_broker.get(broker)) is not None:
            await self._read(keeper, only_added=True)

    def start(self, tasks: Supervisor) -> None:
        """Read until `tasks` ends."""
        for name, keeper in self._keepers.items():
            tasks.repeat(f"reading the pauses in {name!r}", partial(self._watch, keeper))

    async def _read(self, keeper: _Keeper, only_added: bool = False) -> None:
        async with keeper.reading:
            added = set(keeper.unread)
            if only_added and not added:
                return
            try:
                stored = await PauseStore.of(self._connection(keeper.name)).pauses()
            except BrokerRefused as error:
                self._warn(
                    keeper, f"{error}. Until that is mended, `streamfw pause` and `resume` may miss this process"
                )
                return
            keeper.has_warned = False
            keeper.unread -= added
            if only_added:
                groups = [keeper.groups[key] for key in added if key in keeper.groups]
            else:
                groups = list(keeper.groups.values())
                keeper.read_at = time.monotonic()
            for one, pause in groups:
                if any(each.stops(one.subscription, pause) for each in stored):
                    self._paused.add(id(one))
                else:
                    self._paused.discard(id(one))
                self._follow(one)

    def _warn(self, keeper: _Keeper, text: str) -> None:
        if not keeper.has_warned:
            keeper.has_warned = True
            logger.warning("the pauses in broker %r cannot be read: %s", keeper.name, text)

    async def _watch(self, keeper: _Keeper) -> None:
        await asyncio.sleep(pausing.EVERY)
        try:
            if time.monotonic() > keeper.read_at + _RARELY or not self._sources_would_tell(keeper):
                await self._read(keeper)
        except BrokerError as error:
            if any(self.holds(one) for one, _ in keeper.groups.values()):  # otherwise the open sources report it
                self._warn(keeper, f"{error}. Paused subscribers stay paused meanwhile")

    def _sources_would_tell(self, keeper: _Keeper) -> bool:
        """Return whether each source sees a pause by its own poll, and has seen none."""
        store = PauseStore.of(self._connection(keeper.name))
        for one, pause in keeper.groups.values():
            if pause.broker or not store.pauses_queue(one.subscription) or not self._is_idle(one):
                return False
            if one.source().health().state is not None:
                return False
        return True
