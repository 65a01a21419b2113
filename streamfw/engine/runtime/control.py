"""The part of a pump that its source and the other pumps of its app control.

A source holds the pump while deliveries move to another process. `Solo` makes it stand aside for the suspects of
another subscriber. Workers begin nothing while either lasts, and neither ends the other.
"""

from __future__ import annotations

import asyncio
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence

from streamfw.broker import Delivery, Settlement, Source, Waiting
from streamfw.brokerkit.signal import Signal
from streamfw.contracts.slot import SLOT
from streamfw.contracts.solo import Solo
from streamfw.deprecated.members import renamed_method
from streamfw.errors import BrokerError
from streamfw.outcome import DeadLetter, Drop, Outcome

from .diagnosis import KnownRetries
from .handover import Handover
from .lanes import Lanes
from .plan import Counters, Plan
from .settler import Settler
from .workers import WorkerPool

__all__ = ["Control"]

COMMIT = 5.0  # seconds that a suspect waits for the settlements of a source to become durable


@renamed_method("vouch", "claims_valid_for", look="check")
class Control(ABC):
    """Implements `PumpControl`, which describes the methods, and `Member` of `Solo`."""

    source: Source
    lanes: Lanes
    worker_pool: WorkerPool
    settler: Settler
    handover: Handover

    def __init__(self, plan: Plan, solo: Solo) -> None:
        self.plan, self.solo = plan, solo
        self.counters = Counters()
        self.in_flight = 0
        self.retries = KnownRetries(plan.clock)
        self.on_crowded: Callable[[], None] | None = None
        self._done: list[Settlement] = []
        self._on_hold = self._aside = False
        self._kept_waiting: dict[int, Delivery] = {}
        self.source_crowded: str | None = None

    @abstractmethod
    def _subtract_in_flight(self, count: int) -> None:
        """Note that deliveries have left the pump, and fetch if there is room."""

    @abstractmethod
    def _end_not_acked(self, delivery: Delivery, outcome: Outcome) -> bool:
        """Settle or keep a delivery that was not acknowledged."""

    # -- for the other pumps

    def stand_aside(self) -> None:
        self._aside = True
        self._stop_workers()

    def keep_waiting(self) -> None:
        self._kept_waiting = self.lanes.with_timers()

    def come_back(self) -> None:
        self._kept_waiting = {}
        if not self._aside:
            return
        self._aside = False
        if not self._on_hold and self.worker_pool.shelf is not None:
            self.worker_pool.unhold()
        self.worker_pool.hush()
        self._subtract_in_flight(0)

    async def commit_finished(self) -> None:
        try:
            async with asyncio.timeout(COMMIT):
                await self.source.commit_finished()
        except (BrokerError, TimeoutError):
            pass  # the source reports its own outage, which must not stop the suspects of another broker

    # -- for the source

    @property
    def results(self) -> tuple[int, int]:
        return self.counters.acked, self.counters.retried + self.counters.dead

    @property
    def held(self) -> tuple[int, int]:
        return self.lanes.held, self.plan.held

    def crowded(self, why: str | None) -> None:
        self.source_crowded = why

    def hold(self) -> None:
        self._on_hold = True
        self._stop_workers()

    def _stop_workers(self) -> None:
        self.worker_pool.hold()
        if self.plan.limiter is not None:
            self.plan.limiter.interrupt()

    async def quiesce(self, seconds: float, finish: Callable[[Delivery], bool] | None = None) -> bool:
        deadline = asyncio.get_running_loop().time() + seconds
        if not await self._is_quiet(deadline):
            return False
        if finish is None:
            return True
        if not await self._is_quiet(deadline, also_back=True):
            return False
        self.worker_pool.hold(but=finish)
        try:
            return await self._is_quiet(deadline)
        finally:
            self.worker_pool.hold()

    @property
    def _quiet(self) -> bool:
        return not (self.worker_pool.running or self.worker_pool.ready or self.settler.busy)

    async def _is_quiet(self, deadline: float, also_back: bool = False) -> bool:
        loop = asyncio.get_running_loop()
        quiet = Signal()
        waiters = (self.worker_pool.quiet, self.settler.rested)
        for waiting in waiters:
            waiting.add(quiet)
        try:
            while not self._quiet or (also_back and self._aside):
                self.settler.hurry()
                left = deadline - loop.time()
                if left <= 0:
                    return False
                await quiet.wait_for(left)
            return True
        finally:
            for waiting in waiters:
                waiting.discard(quiet)

    def release(self, drop: Callable[[Delivery], bool] | None = None) -> Sequence[Delivery]:
        on_hold, self._on_hold = self._on_hold, False
        if not on_hold or self.worker_pool.shelf is None:
            return ()
        gone: list[Delivery] = []
        if drop is not None:
            self.worker_pool.lose(drop)
            self.handover.cancel(drop)
            gone, behind = self.lanes.cancel(drop)
            self.worker_pool.front(behind)
        gone += self.worker_pool.unhold(drop)
        if self._aside:
            self.worker_pool.hold()
        self.counters.lost += len(gone)
        self._subtract_in_flight(len(gone))
        return gone

    def cancel_ordered(self, gone: Callable[[Delivery], bool]) -> None:
        self.handover.cancel(gone)

    async def hand_over(self, seconds: float, gone: Callable[[Delivery], bool] = lambda _: True) -> bool:
        return await self.handover.finish(seconds, gone)

    def take_back(self, wanted: Callable[[Delivery], bool]) -> Sequence[Delivery]:
        worker_pool = self.worker_pool
        held = worker_pool.shelf is not None
        worker_pool.hold()
        waiting = worker_pool.shelf or []
        taken = [delivery for delivery in waiting if wanted(delivery)]
        if taken:
            worker_pool.shelf = [delivery for delivery in waiting if not wanted(delivery)]
        if not held:
            worker_pool.unhold()
        self.counters.released += len(taken)
        self._subtract_in_flight(len(taken))
        return taken

    def take_waiting(self, wanted: Callable[[Delivery], bool], for_room: bool = False) -> Sequence[Waiting]:
        held = self.worker_pool.shelf is not None
        self.worker_pool.hold()
        limiter = self.plan.limiter
        taken = self.lanes.take_waiting(
            wanted, limiter.send_away if for_room and limiter is not None else lambda _: 0.0
        )
        lanes = {one.delivery.lane for one in taken if one.holds_key}
        self.in_flight -= len(taken)
        behind = self.take_back(lambda delivery: delivery.lane in lanes)
        if not held:
            self.worker_pool.unhold()
        return [*taken, *map(Waiting, behind)]

    def pause_left(self, delivery: Delivery) -> float:
        return self.lanes.pause_left(delivery) or self.worker_pool.postponed.pause_left(delivery)

    def postpone(self, delivery: Delivery, seconds: float) -> None:
        if seconds > 0:
            self.worker_pool.postpone(delivery, seconds)
            holds_key = delivery.lane is not None and self.plan.retries_hold_key
            self.retries.add(delivery, delivery.attempt, seconds, holds_key)

    def in_handler(self) -> bool:
        return SLOT.get(None) in self.worker_pool.slots

    def at_work(self) -> Sequence[Delivery]:
        running = [one for slot in self.worker_pool.slots if slot.message is not None for one in slot.messages]
        return [*running, *(settlement.delivery for settlement in self._done)]

    def not_yet_begun(self) -> Sequence[Delivery]:
        return [one for slot in self.worker_pool.slots if slot.started == math.inf for one in slot.messages]

    def end_unhandled(self, delivery: Delivery, outcome: DeadLetter) -> None:
        self.in_flight += 1
        self.counters.fetched += 1
        self._end_not_acked(delivery, self.plan.policy.outcome(delivery, outcome))

    async def ending(self, delivery: Delivery, outcome: DeadLetter) -> DeadLetter:
        if (recorder := self.plan.recorder) is None:
            return outcome
        noted = recorder.note(delivery, outcome if self.plan.subscription.dead_letter else Drop(outcome.reason))
        await recorder.store(())
        return noted if isinstance(noted, DeadLetter) else outcome

    def ended(self, outcome: Outcome, count: int) -> None:
        if isinstance(outcome, DeadLetter):
            self.counters.dead += count
        else:
            self.counters.dropped += count

    def claims_valid_for(self, seconds: float, check: Callable[[], None]) -> None:
        self.handover.vouched(seconds)
        self.worker_pool.check_claims_after(self.plan.clock() + seconds, check)

    def _purge(self, drop: Callable[[Delivery], bool]) -> None:
        """Forget matching deliveries that wait in this process."""
        on_hold = self._on_hold
        self.hold()
        self.release(drop)
        if on_hold:
            self.hold()
