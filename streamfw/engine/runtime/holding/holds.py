"""Keeps the workers of a pump from beginning messages, and takes waiting deliveries away from them.

There are three kinds of hold. A source holds the pump while deliveries move to another process. `Solo` makes the pump
stand aside while another subscriber handles a message that may have crashed the process. The pause of a group holds
the pump while its last handlers run. The workers continue only when all holds have ended.

During a hold, the ready messages lie on a shelf that workers do not read. So holds cost nothing per message.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from streamfw.broker import Delivery, Waiting
from streamfw.brokerkit.signal import Signal
from streamfw.engine.runtime.flow import Flow
from streamfw.engine.runtime.state.plan import Plan

from .handover import Handover


class Holds:
    """The holds of one pump."""

    def __init__(self, plan: Plan, flow: Flow, handover: Handover) -> None:
        self._plan = plan
        self._flow = flow
        self._handover = handover
        self._pool = flow.worker_pool
        self._lanes = flow.lanes
        self._settler = flow.settler
        self._room = flow.room
        self._on_hold = False  # by the source
        self._aside = False  # by `Solo`
        self._paused = False
        self._lost_before_handlers: dict[int, Delivery] = {}

    def _stop_workers(self) -> None:
        self._pool.hold()
        if self._plan.limiter is not None:
            self._plan.limiter.interrupt()

    # -- the hold by `Solo`

    def stand_aside(self) -> None:
        """See `Member.stand_aside`."""
        self._aside = True
        self._room.block("standing aside")
        self._stop_workers()

    def come_back(self) -> None:
        """See `Member.come_back`."""
        self._flow.stop_keeping()
        if not self._aside:
            return
        self._aside = False
        self._room.unblock("standing aside")
        self._go_on()

    def _go_on(self) -> None:
        if not (self._on_hold or self._aside or self._paused) and self._pool.shelf is not None:
            self._pool.unhold()
        self._pool.hush()
        self._room.leave(0)

    # -- the hold by a pause

    def pause(self) -> None:
        """Fetch and begin nothing until `resume`. The source stays open, so running handlers keep their claims."""
        self._paused = True
        self._handover.is_patient = True
        self._room.block("paused")
        self._stop_workers()

    @property
    def is_only_paused(self) -> bool:
        """Whether the pause is the only hold."""
        return self._paused and not (self._on_hold or self._aside)

    def resume(self) -> None:
        """Undo `pause`."""
        self._paused = False
        self._handover.is_patient = False
        self._room.unblock("paused")
        self._go_on()

    # -- the hold by the source

    def hold(self) -> None:
        """See `PumpControl.hold`."""
        self._on_hold = True
        self._stop_workers()

    def cancel_ordered(self, gone: Callable[[Delivery], bool]) -> None:
        """See `PumpControl.cancel_ordered`."""
        self._pool.in_doubt = self._on_hold
        self._handover.cancel(gone)

    def release(self, drop: Callable[[Delivery], bool] | None = None) -> Sequence[Delivery]:
        """See `PumpControl.release`."""
        on_hold = self._on_hold
        self._on_hold = False
        self._pool.in_doubt = False
        if not on_hold or self._pool.shelf is None:
            return ()
        gone: list[Delivery] = []
        if drop is not None:
            self._pool.lose(drop)
            self._handover.cancel(drop)
            gone, behind = self._lanes.cancel(drop)
            self._pool.front(behind)
        gone += self._pool.unhold(drop)
        self._flow.retries.forget(gone)
        if self._aside or self._paused:
            self._pool.hold()
        self._flow.counters.lost += len(gone)
        self._room.leave(len(gone))
        return gone if drop is None else [*self._newly_lost_before_handlers(drop), *gone]

    def _newly_lost_before_handlers(self, drop: Callable[[Delivery], bool]) -> list[Delivery]:
        """Return the dropped deliveries that the second look will refuse, each only once. Their workers forget them."""
        known = self._lost_before_handlers
        self._lost_before_handlers = {id(one): one for one in self._pool.not_yet_begun() if one.lost}
        return [one for one in self._lost_before_handlers.values() if id(one) not in known and drop(one)]

    def purge(self, drop: Callable[[Delivery], bool]) -> None:
        """Drop matching deliveries as `release` does, but let a hold by the source continue."""
        on_hold = self._on_hold
        in_doubt = self._pool.in_doubt
        self.hold()
        self.release(drop)
        if on_hold:
            self.hold()
            self._pool.in_doubt = in_doubt

    # -- waiting until nothing runs

    async def quiesce(self, seconds: float, finish: Callable[[Delivery], bool] | None = None) -> bool:
        """See `PumpControl.quiesce`."""
        deadline = asyncio.get_running_loop().time() + seconds
        if not await self._wait_until_quiet(deadline):
            return False
        if finish is None:
            return True
        if not await self._wait_until_quiet(deadline, also_back=True):
            return False
        self._pool.hold(but=finish)
        try:
            return await self._wait_until_quiet(deadline)
        finally:
            self._pool.hold()

    @property
    def _is_quiet(self) -> bool:
        return not (self._pool.running or self._pool.ready or self._settler.busy)

    async def _wait_until_quiet(self, deadline: float, also_back: bool = False) -> bool:
        """Wait until no message runs or waits for its settlement. Return False if `deadline` comes first.

        With `also_back`, also wait until the pump no longer stands aside.
        """
        loop = asyncio.get_running_loop()
        quiet = Signal()
        waiters = (self._pool.quiet, self._settler.rested)
        for waiting in waiters:
            waiting.add(quiet)
        try:
            while not self._is_quiet or (also_back and self._aside):
                self._settler.hurry()
                left = deadline - loop.time()
                if left <= 0:
                    return False
                await quiet.wait_for(left)
            return True
        finally:
            for waiting in waiters:
                waiting.discard(quiet)

    # -- taking deliveries away

    def take_back(self, wanted: Callable[[Delivery], bool]) -> Sequence[Delivery]:
        """See `PumpControl.take_back`."""
        taken = self._take_unbegun(wanted)
        self._room.leave(len(taken))
        return taken

    def take_waiting(self, wanted: Callable[[Delivery], bool], for_room: bool = False) -> Sequence[Waiting]:
        """See `PumpControl.take_waiting`."""
        held = self._pool.shelf is not None
        self._pool.hold()
        limiter = self._plan.limiter
        taken = self._lanes.take_waiting(
            wanted, limiter.send_away if for_room and limiter is not None else lambda _: 0.0
        )
        lanes = {one.delivery.lane for one in taken if one.holds_key}
        behind = self._take_unbegun(lambda delivery: delivery.lane in lanes)
        self._room.leave(len(taken) + len(behind))
        if not held:
            self._pool.unhold()
        return [*taken, *map(Waiting, behind)]

    def _take_unbegun(self, wanted: Callable[[Delivery], bool]) -> list[Delivery]:
        pool = self._pool
        held = pool.shelf is not None
        pool.hold()
        waiting = pool.shelf or []
        taken = [delivery for delivery in waiting if wanted(delivery)]
        if taken:
            pool.shelf = [delivery for delivery in waiting if not wanted(delivery)]
        if not held:
            pool.unhold()
        self._flow.counters.released += len(taken)
        return taken
