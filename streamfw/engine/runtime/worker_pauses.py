"""Keeps the workers of a pump from starting messages, and takes waiting deliveries away from them.

The workers may be paused for three reasons, and continue only when none is left:

- The source pauses them (`PumpControl.hold`) while deliveries move to another process.
- `Solo` pauses them while another subscriber handles a message that may have crashed the process.
- An operator pauses the group. The pump is then paused while its last handlers run.

During a pause, the ready messages lie in `WorkerPool.paused_buffer`, which workers do not read. So pauses cost nothing
per message.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from streamfw.broker import Delivery, Waiting
from streamfw.brokerkit.signal import Signal

from .key_handover import Handover
from .outcome_dispatcher import OutcomeDispatcher
from .pump_plan import PumpPlan


class WorkerPauses:
    """The reasons for which the workers of one pump are paused."""

    def __init__(self, plan: PumpPlan, dispatcher: OutcomeDispatcher, handover: Handover) -> None:
        self._plan = plan
        self._dispatcher = dispatcher
        self._handover = handover
        self._pool = dispatcher.worker_pool
        self._lanes = dispatcher.lanes
        self._settler = dispatcher.settler
        self._budget = dispatcher.budget
        self._by_source = False  # whether the source has paused the workers
        self._by_solo = False  # whether `Solo` has
        self._by_operator = False  # whether the pause of the group has
        self._lost_before_handlers: dict[int, Delivery] = {}  # by their `id`; see `_newly_lost_before_handlers`

    def _pause_workers(self) -> None:
        """Let no worker start a message, and interrupt those that wait for a limit."""
        self._pool.pause()
        if self._plan.limiter is not None:
            self._plan.limiter.interrupt()

    # -- the pause by `Solo`

    def pause_for_solo(self) -> None:
        """Fetch and start nothing, while another subscriber runs a message alone."""
        self._by_solo = True
        self._budget.block("standing aside")
        self._pause_workers()

    def resume_after_solo(self) -> None:
        """Undo `pause_for_solo`, and let frozen retries run again."""
        self._dispatcher.unfreeze_retries()
        if not self._by_solo:
            return
        self._by_solo = False
        self._budget.unblock("standing aside")
        self._resume_if_unpaused()

    def _resume_if_unpaused(self) -> None:
        """Resume the workers if no reason for a pause is left. Wake those who wait for idleness or for capacity."""
        if not (self._by_source or self._by_solo or self._by_operator) and self._pool.paused_buffer is not None:
            self._pool.resume()
        self._pool.notify_if_idle()
        self._budget.remove_in_flight(0)  # frees nothing, but wakes the fetcher

    # -- the pause by an operator

    def pause(self) -> None:
        """Fetch and start nothing until `resume`. The source stays open, so running handlers keep their claims."""
        self._by_operator = True
        self._handover.waits_for_handlers = True
        self._budget.block("paused")
        self._pause_workers()

    @property
    def is_only_by_operator(self) -> bool:
        """Whether the operator's pause is the only one."""
        return self._by_operator and not (self._by_source or self._by_solo)

    def resume(self) -> None:
        """Undo `pause`."""
        self._by_operator = False
        self._handover.waits_for_handlers = False
        self._budget.unblock("paused")
        self._resume_if_unpaused()

    # -- the pause by the source

    def pause_for_source(self) -> None:
        """Start no further handlers until `resume_for_source`. Implements `PumpControl.hold`."""
        self._by_source = True
        self._pause_workers()

    def cancel_ordered(self, is_gone: Callable[[Delivery], bool]) -> None:
        """Cancel the ordered handlers of the matching deliveries. Implements `PumpControl.cancel_ordered`.

        If the source has paused the workers, the messages that are still before their handlers are refused too.
        """
        self._pool.in_doubt = self._by_source
        self._handover.cancel(is_gone)

    def resume_for_source(self, drop: Callable[[Delivery], bool] | None = None) -> Sequence[Delivery]:
        """End the source's pause, and drop the deliveries that match `drop`. Implements `PumpControl.release`.

        Running ones are marked as lost. Return the dropped deliveries whose handlers have not started.
        """
        was_paused_by_source = self._by_source
        self._by_source = False
        self._pool.in_doubt = False
        if not was_paused_by_source or self._pool.paused_buffer is None:
            return ()
        dropped: list[Delivery] = []
        if drop is not None:
            self._pool.mark_lost(drop)
            self._handover.cancel(drop)
            dropped, behind = self._lanes.cancel_delays(drop)
            self._pool.enqueue_first(behind)
        dropped += self._pool.resume(drop)
        self._dispatcher.known_retries.forget(dropped)
        if self._by_solo or self._by_operator:
            self._pool.pause()
        self._dispatcher.counters.lost += len(dropped)
        self._budget.remove_in_flight(len(dropped))
        return dropped if drop is None else [*self._newly_lost_before_handlers(drop), *dropped]

    def _newly_lost_before_handlers(self, drop: Callable[[Delivery], bool]) -> list[Delivery]:
        """Return the dropped deliveries that the check before the handler will refuse, each only once.

        Their workers forget them.
        """
        reported = self._lost_before_handlers
        self._lost_before_handlers = {
            id(delivery): delivery for delivery in self._pool.before_handlers() if delivery.lost
        }
        return [
            delivery
            for delivery in self._lost_before_handlers.values()
            if id(delivery) not in reported and drop(delivery)
        ]

    def drop_deliveries(self, drop: Callable[[Delivery], bool]) -> None:
        """Drop matching deliveries as `resume_for_source` does, but let a pause by the source continue."""
        was_paused_by_source = self._by_source
        in_doubt = self._pool.in_doubt
        self.pause_for_source()
        self.resume_for_source(drop)
        if was_paused_by_source:
            self.pause_for_source()
            self._pool.in_doubt = in_doubt

    # -- waiting until nothing runs

    async def quiesce(self, seconds: float, finish: Callable[[Delivery], bool] | None = None) -> bool:
        """Wait until nothing runs, and then run the paused messages that match `finish`.

        Return False if that takes more than `seconds`. Implements `PumpControl.quiesce`.
        """
        deadline = asyncio.get_running_loop().time() + seconds
        if not await self._wait_until_idle(deadline):
            return False
        if finish is None:
            return True
        if not await self._wait_until_idle(deadline, until_solo_ends=True):
            return False
        self._pool.pause(but=finish)
        try:
            return await self._wait_until_idle(deadline)
        finally:
            self._pool.pause()

    @property
    def _is_idle(self) -> bool:
        return not (self._pool.busy_workers or self._pool.ready or self._settler.is_busy)

    async def _wait_until_idle(self, deadline: float, until_solo_ends: bool = False) -> bool:
        """Wait until no message runs or waits for its settlement. Return False if `deadline` comes first.

        With `until_solo_ends`, also wait until `Solo` no longer pauses the pump.
        """
        loop = asyncio.get_running_loop()
        idle_signal = Signal()
        waiter_sets = (self._pool.idle_waiters, self._settler.idle_waiters)
        for waiters in waiter_sets:
            waiters.add(idle_signal)
        try:
            while not self._is_idle or (until_solo_ends and self._by_solo):
                self._settler.hurry()
                seconds_left = deadline - loop.time()
                if seconds_left <= 0:
                    return False
                await idle_signal.wait_for(seconds_left)
            return True
        finally:
            for waiters in waiter_sets:
                waiters.discard(idle_signal)

    # -- taking deliveries away

    def take_back(self, wanted: Callable[[Delivery], bool]) -> Sequence[Delivery]:
        """Remove and return the matching deliveries that have not started. Implements `PumpControl.take_back`."""
        taken = self._take_unstarted(wanted)
        self._budget.remove_in_flight(len(taken))
        return taken

    def take_waiting(self, wanted: Callable[[Delivery], bool], for_room: bool = False) -> Sequence[Waiting]:
        """Remove and return the matching deliveries that wait for a retry or a limit, and those behind them.

        Implements `PumpControl.take_waiting`.
        """
        was_paused = self._pool.paused_buffer is not None
        self._pool.pause()
        limiter = self._plan.limiter
        taken = self._lanes.take_delayed(
            wanted, limiter.defer_to_source if for_room and limiter is not None else lambda _: 0.0
        )
        lanes = {delivery.delivery.lane for delivery in taken if delivery.holds_key}
        behind = self._take_unstarted(lambda delivery: delivery.lane in lanes)
        self._budget.remove_in_flight(len(taken) + len(behind))
        if not was_paused:
            self._pool.resume()
        return [*taken, *map(Waiting, behind)]

    def _take_unstarted(self, wanted: Callable[[Delivery], bool]) -> list[Delivery]:
        """Remove the matching deliveries that are ready, parked or reserved, and count them as released.

        The workers are paused for a moment, because that gathers all of these in one list.
        """
        pool = self._pool
        was_paused = pool.paused_buffer is not None
        pool.pause()
        waiting = pool.paused_buffer or []
        taken = [delivery for delivery in waiting if wanted(delivery)]
        if taken:
            pool.paused_buffer = [delivery for delivery in waiting if not wanted(delivery)]
        if not was_paused:
            pool.resume()
        self._dispatcher.counters.released += len(taken)
        return taken
