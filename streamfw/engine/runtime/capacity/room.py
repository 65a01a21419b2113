"""Counts the deliveries in a pump, and decides whether there is room to fetch more."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from typing import Final, Literal, TypeAlias

from streamfw.brokerkit.signal import Signal
from streamfw.engine.runtime.settler import Settler
from streamfw.engine.runtime.state.plan import Counters, Plan
from streamfw.engine.runtime.state.troubles import OPENING, Troubles
from streamfw.engine.runtime.waiting.lanes import Lanes
from streamfw.engine.runtime.working.turns import RetryLine
from streamfw.engine.runtime.working.workers import WorkerPool
from streamfw.observe.logs import SubscriberLog

from .prefetch import Prefetch

QUIET: Final = 60.0  # seconds between two warnings about waiting messages
LEAST_ROOM: Final = 0.25  # the share of the room that a fetch needs while a settlement runs

Block: TypeAlias = Literal["standing aside", "releasing lanes", "paused", "stranded"]
"""A reason to fetch nothing although there is room. `Holds`, `Surplus` and `Stranded` give these reasons."""


class Room:
    """The room of one pump for deliveries.

    - `in_flight` counts the deliveries that were fetched and are not settled yet.
    - `free` is the signal on which the fetcher waits while there is no room.
    - `on_crowded` is the source's `PumpControl.on_crowded`.
    - `gives_back` tells whether the source can take back a delivery whose handler has not begun.
    - `member` is set if the pump shares the room of its template.
    """

    def __init__(
        self,
        plan: Plan,
        lanes: Lanes,
        worker_pool: WorkerPool,
        settler: Settler,
        turns: RetryLine,
        counters: Counters,
        troubles: Troubles,
        log: SubscriberLog,
    ) -> None:
        self._plan = plan
        self._lanes = lanes
        self._pool = worker_pool
        self._settler = settler
        self._counters = counters
        self._troubles = troubles
        self._log = log
        self._turns = turns
        caps = plan.capabilities
        at_work = plan.workers * (plan.batch.size if plan.batch else 1)
        start = max(caps.prefetch, 2 * at_work)
        self.prefetch = Prefetch(at_work, start, plan.subscription.prefetch, plan.max_bytes, plan.prefetch)
        self.gives_back = caps.release and (caps.release_keys or not plan.subscription.ordered_by)
        # An explicit prefetch is per subscription. A source that takes nothing back has its messages anyway.
        self.member = worker_pool.member if self.gives_back and plan.prefetch is None else None
        self.in_flight = 0
        self.free = Signal()
        self.blocks: set[Block] = set()
        self.expects_failure = False  # see `PumpControl.fetch_failure`
        self.is_probing = False  # see `Stranded`
        self.kept_before_probe = 0  # deliveries that could not go back, such as retries with a long pause
        self.on_crowded: Callable[[], None] | None = None
        self._warned_at = -math.inf

    def enter(self, count: int) -> None:
        """Count deliveries that have come from the source."""
        self.in_flight += count
        self._counters.fetched += count

    def leave(self, count: int) -> None:
        """Count deliveries that have left the pump, and wake the fetcher if there is room now."""
        self.in_flight -= count
        if not self.in_flight and OPENING in self._troubles and not self.is_probing:
            del self._troubles[OPENING]  # No message is left that could show a recovery.
        self.wake_fetcher()

    def wake_fetcher(self) -> None:
        """Wake the fetcher if it waits and there is room."""
        if self.free.waiter is not None and self.wanted():
            self.free.set()

    def block(self, reason: Block) -> None:
        """Let no fetch begin until `unblock` is called with the same reason."""
        self.blocks.add(reason)

    def unblock(self, reason: Block) -> None:
        """Undo `block`. The caller must wake the fetcher afterwards."""
        self.blocks.discard(reason)

    def wanted(self) -> int:
        """Return how many messages to fetch now, or 0 if the fetcher must wait.

        If waiting messages have used up the room, ask the source to store them, or log a warning.
        """
        if self.blocks:
            return 0
        if self.expects_failure:
            return 1
        if self.is_probing:
            return int(self.in_flight <= self.kept_before_probe)
        if self._turns.is_owed and self.in_flight < self._plan.held and self.prefetch.room(0, self.in_flight) > 0:
            return 1  # Due retries fill the prefetch, and would keep the backlog out for as long as they fail.
        plan = self._plan
        lanes = self._lanes
        if plan.batch and self.gives_back and self.prefetch.nothing_ahead and self._all_at_work:
            # All workers are busy with slow batches. If those batches are not full, there seems to be room, but a
            # further message would find no worker and be given back.
            return 0
        held = lanes.held
        room = 0 if held >= plan.held else self._room_beside(held)
        if not room and lanes.table and self._pool.has_idle and not self._pool.ready:
            # Messages behind a busy key do not count against the prefetch now, so that idle workers get other keys.
            held += lanes.behind
            room = 0 if held >= plan.held else self._room_beside(held)
        if not room and lanes.held and self.on_crowded is not None and self.is_crowded:
            self.on_crowded()
        elif held >= plan.held:
            self._warn_of_waiting(held)
        if room and self.member is not None:
            return min(room, self.member.may_fetch())
        return room

    @property
    def _all_at_work(self) -> bool:
        return not self._pool.has_idle and self._pool.running == self._plan.workers

    @property
    def is_crowded(self) -> bool:
        """Whether the messages that wait for a retry or a limit use all the room, by their number or their size."""
        held = self._lanes.held
        return held > 0 and (held >= self._plan.held or self.prefetch.room(0, held) <= 0)

    def _room_beside(self, held: int) -> int:
        """Return how many messages to fetch while `held` messages wait.

        To keep fetches few and large, half of the room must be free. If a worker is idle, any free room is enough.
        But while a settlement runs, `LEAST_ROOM` must be free even then, because more will be free in a moment.
        """
        free = self.prefetch.room(self.in_flight - held - self._settler.stuck, held + self._settler.stuck)
        if free <= 0:
            return 0
        capacity = self.prefetch.capacity
        if free * 2 < capacity:
            if not self._pool.has_idle or self._pool.ready:
                return 0
            if free < LEAST_ROOM * capacity and self._settler.busy:
                return 0
        return min(free, self.prefetch.at_once)

    def has_room_after(self, count: int) -> bool:
        """See `PumpControl.has_room_after`. The room is that which `wanted` finds once a worker is idle."""
        held = self._lanes.held + self._lanes.behind
        return self.prefetch.room(self.in_flight + count - held, held) >= LEAST_ROOM * self.prefetch.capacity

    def _warn_of_waiting(self, count: int) -> None:
        """Log that `count` waiting messages have stopped the fetching, at most once in `QUIET` seconds."""
        if self._plan.clock() >= self._warned_at + QUIET:
            self._warned_at = self._plan.clock()
            text = (
                "%d messages wait for a retry, a limit or an earlier message with the same key; fetching stops until "
                "fewer messages wait"
            )
            self._log(logging.WARNING, text, count)
