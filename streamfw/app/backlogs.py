"""Measures what waits for the subscribers of a running app, while its metrics or states are read."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final

from streamfw.broker import Connection
from streamfw.brokerkit.loop_call import LoopCall
from streamfw.contracts.administration import Administration, QueueStatus, Retrying, RetryingMessage
from streamfw.contracts.store_backed import StoreBackedSource
from streamfw.contracts.supervisor import DONE, Pause, Supervisor
from streamfw.engine.assembly.built import BuiltSubscriber
from streamfw.util.pace import Pace

logger = logging.getLogger("streamfw")
EVERY: Final = 5.0  # least seconds between two measurements
_REST: Final = 100  # times the duration of a measurement, because it counts every queue of a server
_LONGEST: Final = 60.0  # seconds for one measurement
_RETRIES: Final = 20  # that are read for each subscriber


class Backlogs:
    """Asks each broker for its queues and their retries. Open sources that know their backlog are not counted."""

    def __init__(
        self, subscribers: Sequence[BuiltSubscriber], connections: Mapping[str, Connection], tasks: Supervisor
    ) -> None:
        self._subscribers = subscribers
        self._connections = connections
        self._starting = LoopCall(self._start)
        self._metrics = Pace(_REST)
        self._states = Pace()  # Readers of the states need only the retries, not the counts.
        self._tasks = tasks
        self._values: dict[str, dict[tuple[str, str], Mapping[str, float]]] = {}

    def of(self, one: BuiltSubscriber) -> Mapping[str, float]:
        """Return the last gauges of a subscriber. Thread-safe."""
        if not _is_closed_by_pause(one) and _measures_itself(one):
            return {}
        return self._values.get(one.broker, {}).get((one.subscription.name, one.subscription.group), {})

    def wanted(self) -> None:
        """Note that the metrics are read. Thread-safe."""
        self._metrics.want()
        self._starting.request()

    def states_shown(self) -> None:
        """Note that the states are read. Retries that a state names must still exist. Thread-safe."""
        if any(one.pump and one.pump.retries.by_id for one in self._subscribers):
            self._states.want()
            self._starting.request()

    def _start(self) -> None:
        for name in self._connections:
            if self._live(name) or self._paused(name):
                self._tasks.repeat(f"measuring the backlog at {name!r}", partial(self._measuring, name))

    def _live(self, broker: str) -> list[BuiltSubscriber]:
        return [one for one in self._subscribers if one.broker == broker and one.pump and one.pump.state == "live"]

    def _paused(self, broker: str) -> list[BuiltSubscriber]:
        return [one for one in self._subscribers if one.broker == broker and _is_closed_by_pause(one)]

    async def _measuring(self, broker: str) -> Pause:
        if not (self._metrics.is_wanted or self._states.is_wanted):
            return DONE
        began = time.monotonic()
        try:
            async with asyncio.timeout(_LONGEST):
                await self._measure(broker)
        except Exception as error:  # an old value would mislead, and health reports an outage
            logger.debug("broker %r: the backlog cannot be measured: %r", broker, error)
            self._values[broker] = {}
            if not isinstance(error, TimeoutError):  # a count that takes too long has loaded the server
                began = time.monotonic()
        await asyncio.sleep(max(EVERY, self._metrics.rest_after(time.monotonic() - began)))
        return None

    async def _measure(self, broker: str) -> None:
        connection = self._connections[broker]
        live = self._live(broker)
        subscriptions = [one.subscription for one in live if not _measures_itself(one)]
        subscriptions += [one.subscription for one in self._paused(broker)]
        if not self._metrics.is_wanted:
            self._values[broker] = {}
            live = [one for one in live if one.pump.retries.by_id or one.pump.retries.has_forgotten]
        elif subscriptions:
            queues = await Administration.of(connection).queues(subscriptions)
            self._values[broker] = {(one.name, one.group): _gauges(one) for one in queues}
        if not isinstance(connection, Retrying):
            return
        for one in live:
            pump = one.pump
            expected = pump.retries.in_broker([*pump.lanes.with_timers().values(), *pump.settler.unsettled])
            stored: Sequence[RetryingMessage] = ()
            if _stores_retries(one) or _may_list_retries(one):
                stored = await connection.retries(one.subscription, _RETRIES)
            if stored or _stores_retries(one) or await _has_lost_its_retries(one, connection):
                pump.retries.take_over(stored, len(stored) < _RETRIES, expected)


def _is_closed_by_pause(one: BuiltSubscriber) -> bool:
    """No process has an open source of a paused group, so none would report its backlog otherwise."""
    return one.paused_everywhere and one.pump.state != "live"


def _measures_itself(one: BuiltSubscriber) -> bool:
    return one.capabilities.settlement == "positional" or one.source().knows_backlog


def _stores_retries(one: BuiltSubscriber) -> bool:
    """A broker that moves dead letters keeps the retries too. Other sources tell their pump of stored pauses."""
    return one.capabilities.dead_letter or isinstance(one.subscription.source, StoreBackedSource)


def _may_list_retries(one: BuiltSubscriber) -> bool:
    """A queue that delays retries may list them. If it cannot, its list is empty."""
    can = one.capabilities
    return can.retry and can.settlement != "positional" and one.subscription.ordered_by is None


async def _has_lost_its_retries(one: BuiltSubscriber, connection: Connection) -> bool:
    """Return whether a pump knows retries, although its broker, which has listed none, has none."""
    if one.subscription.ordered_by is not None or not one.pump.retries.by_id:
        return False
    count = await Administration.of(connection).count_delayed(one.subscription)
    if count is None:  # only a broker that cannot list its retries counts them apart
        return _may_list_retries(one)
    return count == 0


def _gauges(queue: QueueStatus) -> dict[str, float]:
    oldest = queue.oldest
    if oldest is None and queue.waiting == 0:
        oldest = 0.0  # a pushed series that ends would keep its last value
    found = {"waiting": queue.waiting, "delayed": queue.delayed, "oldest_seconds": oldest}
    return {name: value for name, value in found.items() if value is not None}
