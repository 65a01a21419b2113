"""Ends the handlers of an ordered subscriber before another process gets their keys.

Theory of operation
    With an order, a handler must not run beside the next owner of its key, and must not end after it. So it is
    cancelled as soon as its source loses the delivery, or can no longer be sure of it. A source that gives keys away
    by choice also waits until the handler has ended. The cancellation is no failure and costs no attempt. If the
    delivery turns out to be ours after all, it runs again here. The next orderly handover then waits for that run as
    long as it can. Otherwise a neighbour that keeps restarting would never let a slow handler end.

    Three kinds of handlers go on:

    - A thread cannot be cancelled. Its worker waits for it, and its result counts.
    - A handler whose transaction is being committed has ended. A cancellation would lose its `after_commit` steps.
    - If the event loop was blocked, the loss is noticed too late anyway. The handler may be the cause. It would then
      be cancelled at every delivery, and never end. A block does not count if it ends within the time for which the
      source has vouched.

The time for which a source vouches is by default 8 s with leases (a quarter of ``lease``), up to 9 s on the write-ahead
log, 90 % of Kafka's ``session_timeout``, and one ``heartbeat`` on RabbitMQ. A source that does not vouch is affected by
a block of about a second.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterable
from typing import Final

from streamfw.broker import Delivery
from streamfw.contracts.slot import HANDOVER, SLOT, Slot
from streamfw.engine.runtime.working.workers import CANCEL_EVERY

BLOCKED: Final = 0.75  # seconds by which a timer is late if the event loop was blocked
_BEAT: Final = 0.25  # seconds; so every block is noticed that can end the shortest lease
AFTERMATH: Final = 1.0  # seconds after that in which a source notices the loss
_PATIENCE: Final = 0.9  # of a handover's time; the rest is for the cancellation
_LOOK: Final = 0.01  # seconds between two looks at cancelled handlers


def _ids(slots: Iterable[Slot]) -> set[str]:
    return {one.message_id for slot in slots for one in slot.messages}


class Handover:
    """Cancels the handlers in `slots`, if the subscriber is `ordered`. `by_key`: also without an order, those of
    messages with a key."""

    def __init__(self, slots: set[Slot], ordered: bool, clock: Callable[[], float], by_key: bool = False) -> None:
        self._slots = slots
        self._ordered = ordered
        self._clock = clock
        self._by_key = by_key
        self._tick_due = math.inf
        self._beat_due = math.inf
        self._unblocked_at = -math.inf
        self._vouched_until = -math.inf
        self._spared: set[str] = set()  # ids of the messages whose loss was noticed after a block
        self._interrupted: set[str] = set()  # ids of the messages that the last orderly handover found running
        self.is_unwatched = ordered or by_key
        """Whether `watch` has to be called when messages arrive."""
        self.is_patient = False
        """Whether an orderly handover waits as long as it can. In the pause of a group, nobody waits for the keys."""

    def ticked(self, next_in: float) -> None:
        """Note a timer of the pump, and the seconds until its next one."""
        self._tick_due = self._look_for_block() + next_in
        if self.is_unwatched and self._is_busy:
            self.watch()

    def vouched(self, seconds: float) -> None:
        """Note that no block of the event loop can cause a loss within these seconds."""
        self._vouched_until = self._look_for_block() + seconds

    def watch(self) -> None:
        """Look for blocks of the event loop more often, as long as handlers run."""
        self.is_unwatched = False
        self._beat_due = self._clock() + _BEAT
        asyncio.get_running_loop().call_later(_BEAT, self._beat)

    def _beat(self) -> None:
        self._look_for_block()
        self.is_unwatched = True
        self._beat_due = math.inf
        if self._is_busy:
            self.watch()

    @property
    def _is_busy(self) -> bool:
        return any(slot.busy for slot in self._slots)

    def _look_for_block(self) -> float:
        """Note whether a timer is late, and return the time."""
        now = self._clock()
        is_late = now > min(self._tick_due, self._beat_due) + BLOCKED
        if is_late and now > self._vouched_until:
            self._unblocked_at = now
        return now

    def cancel(self, gone: Callable[[Delivery], bool]) -> None:
        """See `PumpControl.cancel_ordered`."""
        running = self._running(gone)
        if self._spared:
            self._spared &= _ids(self._slots)
        if self._look_for_block() < self._unblocked_at + AFTERMATH:
            self._spared |= _ids(running)
        for slot in running:
            if self._spared.isdisjoint(_ids([slot])):
                self._begin_cancelling(slot)

    async def finish(self, seconds: float, gone: Callable[[Delivery], bool]) -> bool:
        """See `PumpControl.hand_over`."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + seconds
        patient_until = loop.time() + _PATIENCE * seconds
        repeated = self._interrupted
        self._interrupted = _ids(self._running(gone))
        while running := self._running(gone):
            for slot in running:
                may_wait = self.is_patient or not repeated.isdisjoint(_ids([slot]))
                if loop.time() >= patient_until or not may_wait:
                    self._begin_cancelling(slot)
            if loop.time() >= deadline:
                return False
            await asyncio.sleep(_LOOK)
        return True

    def _running(self, gone: Callable[[Delivery], bool]) -> list[Slot]:
        """Return the workers with such a message in a lane. A handler that causes the loss by a seek is left out."""
        if not self._ordered and not self._by_key:
            return []
        others = self._slots - {SLOT.get(None)}
        return [slot for slot in others if any(self._is_exclusive(one) and gone(one) for one in slot.messages)]

    def _is_exclusive(self, delivery: Delivery) -> bool:
        return delivery.lane is not None or (self._by_key and delivery.key is not None)

    def _begin_cancelling(self, slot: Slot) -> None:
        if not slot.drained:
            self._keep_cancelling(slot)

    def _keep_cancelling(self, slot: Slot) -> None:
        """A handler may ignore a cancellation. The worker is replaced after this message, which ends the repeats."""
        if slot.task.done() or slot.phase == "committing":
            return
        slot.cancel("drain", HANDOVER)
        asyncio.get_running_loop().call_later(CANCEL_EVERY, self._keep_cancelling, slot)
