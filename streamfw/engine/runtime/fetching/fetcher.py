"""Fetches deliveries for the workers, and adapts the prefetch to the speed of the handlers."""

from __future__ import annotations

import asyncio
import math

from streamfw.engine.runtime.flow import Flow
from streamfw.engine.runtime.holding.handover import Handover
from streamfw.engine.runtime.state.life import Life
from streamfw.engine.runtime.state.plan import Plan
from streamfw.errors import BrokerClosed, BrokerError

from .reopener import Reopener
from .surplus import Surplus

TICK = 1.0  # seconds between two adaptations of the prefetch
SOON = 0.2  # seconds after a large fetch until an extra adaptation, which notices slow handlers early


class Fetcher:
    """The task that fetches for one pump, and its two timers.

    The prefetch is adapted after each fetch. Slow handlers cause few fetches, so the timers adapt it too.
    """

    def __init__(
        self, plan: Plan, life: Life, flow: Flow, surplus: Surplus, reopener: Reopener, handover: Handover
    ) -> None:
        self._plan = plan
        self._life = life
        self._flow = flow
        self._surplus = surplus
        self._reopener = reopener
        self._handover = handover
        self._room = flow.room
        self._pool = flow.worker_pool
        self._counters = flow.counters
        self._last_seen = (0, plan.clock())  # the count of fetched messages, and the time when a tick first saw it
        self._starved = False  # Retries wait, and workers were idle until the current fetch returned.
        self._ticker: asyncio.TimerHandle | None = None
        self._soon: asyncio.TimerHandle | None = None

    async def run(self) -> None:
        """Fetch whenever there is room, until the pump stops. Raises a `BrokerError` that is not transient."""
        life = self._life
        room = self._room
        pool = self._pool
        surplus = self._surplus
        handover = self._handover
        fetch = life.source.fetch
        prefetch = room.prefetch
        retries = self._flow.retries
        workers = self._plan.workers
        while not self._life.stopping:
            wanted = room.wanted()
            if not wanted:
                await room.free.wait()
                continue
            if surplus.released_lanes:
                surplus.forget_lanes()
            room.expects_failure = False
            try:
                batch = await fetch(wanted, prefetch.bytes_left(room.in_flight))
            except BrokerError as error:
                if life.stopping:
                    return
                if not error.transient:
                    raise
                await self._reopener.reopen(error)
                room.expects_failure = False
                continue
            if life.stopping:
                return  # Closing the source releases the fetched messages.
            if not batch:
                raise BrokerClosed(f"{self._plan.where}: its source was stopped by somebody else")
            if self._ticker is None:
                self._ticker = asyncio.get_running_loop().call_later(TICK, self._tick)
                handover.ticked(TICK)
            if handover.is_unwatched:
                handover.watch()
            if watches := self._plan.watches:
                watches[:] = [watch for watch in watches if watch(batch)]
            count = len(batch)
            room.enter(count)
            if retries.by_id:
                # A fetch is slow if the broker must skip many keys that wait for a retry. A smaller fetch would be
                # just as slow, so the prefetch must not shrink.
                self._starved = pool.has_idle and not pool.ready
                retries.forget([one for one in batch if not self._flow.pause_left(one)])
            if surplus.released_lanes:
                pool.arrive(surplus.without_overtakers(batch))
            else:
                pool.arrive(batch)
            if self._flow.turns.is_owed:
                self._flow.turns.fetched()
            if pool.member is not None:
                pool.member.note_fetched()
                self._look_soon()  # The workers may be busy with other subscriptions.
            if count > workers:
                self._look_soon()
            else:
                # Let the handlers begin before the next fetch, which may take as long as many handler calls.
                await asyncio.sleep(0)
            some = batch[:: prefetch.step]
            sizes = [len(d.body) if type(d.body) is bytes else getattr(d.body, "nbytes", 1) for d in some]
            prefetch.saw(len(some), sum(sizes))
            self._adapt()
            self._starved = False

    def stop(self) -> None:
        """Cancel the timers, and wake `run` so that it returns. The drain must have begun."""
        for timer in (self._ticker, self._soon):
            if timer is not None:
                timer.cancel()
        self._handover.ticked(math.inf)
        self._room.free.set()
        self._reopener.wake()

    def seconds_without_fetch(self) -> float:
        """Return the seconds since a fetch last brought messages, with the precision of one `TICK`."""
        fetched, since = self._last_seen
        return self._plan.clock() - since if fetched == self._counters.fetched else 0.0

    def _tick(self) -> None:
        """Adapt the prefetch once per `TICK`, as long as the pump has messages."""
        in_flight = self._room.in_flight
        self._ticker = asyncio.get_running_loop().call_later(TICK, self._tick) if in_flight else None
        self._handover.ticked(TICK if in_flight else math.inf)
        if self._counters.fetched != self._last_seen[0]:
            self._last_seen = self._counters.fetched, self._plan.clock()
        self._pool.postponed.prune()
        self._adapt()
        self._surplus.give_back_excess()
        self._room.wake_fetcher()

    def _look_soon(self) -> None:
        """Adapt before the next tick, because messages wait for a worker here, and other processes may be idle."""
        if self._soon is None:
            self._soon = asyncio.get_running_loop().call_later(SOON, self._look)

    def _look(self) -> None:
        self._soon = None
        self._adapt()
        self._surplus.give_back_excess()
        if self._room.gives_back and self._pool.ready and not self._life.stopping:  # The next handler may be slow.
            self._look_soon()

    def _adapt(self) -> None:
        now = self._plan.clock()
        pool = self._pool
        prefetch = self._room.prefetch
        waiting = len(pool.ready) + len(pool.shelf or ()) + self._flow.lanes.parked
        taken = self._counters.fetched - self._surplus.given_back - waiting
        if prefetch.due(taken, now):
            idle = self._starved or (pool.has_idle and not pool.ready)
            prefetch.adapt(taken - pool.at_work, now, idle)
