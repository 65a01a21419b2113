"""Workers whose single-message handlers share a transaction.

Theory of operation
    A worker takes a group of ready messages with their lanes, calls their handlers one after another in one
    transaction, and commits. It never waits for more messages. When the time is up, it commits early and puts the rest
    back.

    A group has only one outcome: all acknowledged. Anything else rolls it back and counts for nothing, because sharing
    may have caused it, by a lock or by what an earlier handler left behind. The messages go back in order, and the one
    that failed then runs in a transaction of its own, where its outcome counts. If the commit failed, all of them do.
    Savepoints would spare the repetition, but cost every message a round trip.
"""

from __future__ import annotations

import asyncio
import logging
import math
from contextvars import copy_context
from typing import Final, cast

from streamfw.broker import Delivery, Settlement
from streamfw.brokerkit.signal import Signal
from streamfw.contracts.slot import SLOT, TURN, Slot
from streamfw.contracts.store.transactions import LOCK_WAIT
from streamfw.message import MessageBatch
from streamfw.outcome import ACK, RELEASE, SETTLED, Outcome
from streamfw.util.clock import wall_time

from .batch_workers import REMEMBERED, BatchWorkerPool
from .context import apart
from .lanes import Lanes
from .plan import Plan
from .workers import PoolEvents

__all__ = ["SharedWorkerPool"]

logger = logging.getLogger("streamfw")
CONTENDED: Final = 20 * LOCK_WAIT  # seconds without sharing after a group may have failed on a lock


class SharedWorkerPool(BatchWorkerPool):
    """A worker pool for ``commit=SharedCommit(..)``."""

    def __init__(self, plan: Plan, lanes: Lanes, events: PoolEvents, to_settle: Signal, done: list[Settlement]) -> None:
        super().__init__(plan, lanes, events, to_settle, done)
        assert plan.sharing is not None
        self._within = plan.sharing.within
        self._together = plan.sharing.transaction(self._call_each)
        self._size = self.batch.size
        self._alone: set[int] = set()
        self._contended_until = -math.inf

    def _collect(self, messages: list[Delivery]) -> None:
        """Take a group, and leave idle workers their part."""
        ready, table, alone = self.ready, self.lanes.table, self._alone
        size = min(self._size, math.ceil(len(ready) / (1 + len(self.idle) + self._spare)))
        if self.shelf is not None or self.clock() < self._contended_until:
            size = 1
        ours = set()
        while ready and len(messages) < size:
            message = ready[0]
            lane = message.lane
            if lane is not None and lane in table and lane not in ours:
                self.lanes.park(lane, ready.popleft())
                continue
            timed = self.expiry.checks_all or (message.may_expire and message.raw_headers is not None)
            if (
                message.attempt > 1
                or message.lost
                or (alone and id(message) in alone)
                or (timed and self._has_expired(message))
            ):
                if messages:
                    return
                size = 1
            if lane is not None:
                table[lane] = None
                ours.add(lane)
            messages.append(ready.popleft())

    def _has_expired(self, message: Delivery) -> bool:
        return (deadline := self.expiry.deadline(message)) < math.inf and deadline < wall_time()

    async def _handle(self, slot: Slot, messages: list[Delivery]) -> None:
        began = self.clock()
        if began > self.unchecked_until and not self.may_begin(slot, messages):
            return
        lanes = dict.fromkeys(message.lane for message in messages if message.lane is not None)
        slot.turn = None
        slot.message, slot.started, slot.deadline = MessageBatch(list(messages), []), began, 0.0
        bad: list[tuple[Delivery, Outcome]] = []
        if len(messages) > 1:
            outcomes = await self._share(slot, messages)
        elif messages[0].lost:
            self._forget(messages.pop())
            outcomes = {}
        elif not self._unexpired(slot, messages, bad):
            outcomes = {id(message): outcome for message, outcome in bad}
        else:
            outcomes = {id(messages[0]): await self._call_alone(slot, messages[0])}
            self._resize(1, began)
        self._settle(messages[: len(outcomes)], outcomes, lanes)
        self.front(messages[len(outcomes) :])

    def _resize(self, handled: int, began: float) -> None:
        """Take only what fits into the time, because other workers cannot begin the rest."""
        fitting = self._within * handled / max(self.clock() - began, 1e-6)
        self._size = min(self.batch.size, 2 * self._size, math.ceil(fitting))

    async def _call_alone(self, slot: Slot, message: Delivery) -> Outcome:
        self._alone.discard(id(message))
        try:
            result = await (apart(self.call, message, copy_context()) if self.isolated else self.call(message))
            return self.policy.outcome(message, result)
        except BaseException as error:
            return self.outcome_of(slot, message, error)

    async def _share(self, slot: Slot, messages: list[Delivery]) -> dict[int, Outcome]:
        """Return the outcomes of the committed messages, which are the first ones."""
        group = MessageBatch(list(messages), [])
        try:
            result = await self._together(group)
        except KeyboardInterrupt as error:
            slot.spoiled, result = True, RELEASE
            self._on_failure(error)
        except BaseException as error:
            if isinstance(error, GeneratorExit) and asyncio.current_task(self._loop) is not slot.task:
                raise  # the worker's coroutine is being closed
            result = type(error)
        if result is ACK or result is SETTLED:
            return {id(message): self.policy.outcome(message, result) for message in group.messages}
        logger.debug("%s: a shared transaction was rolled back: %r", self._where, result)
        if len(self._alone) > REMEMBERED:
            self._alone.clear()
        self._alone.update(map(id, group.messages))
        self._size = max(1, self._size // 2)
        if self.clock() - slot.started >= LOCK_WAIT:
            self._contended_until = self.clock() + CONTENDED
        return {}

    async def _call_each(self, group: MessageBatch) -> Outcome:
        """Call the handlers in the open transaction. `group` keeps the handled messages, or the one that failed."""
        slot, call, clock, unit, clean = SLOT.get(), self.call, self.clock, group.unit, copy_context()
        messages = cast("list[Delivery]", group.messages)
        slot.started = began = clock()
        timed = self.expiry.candidates(messages)
        for count, message in enumerate(messages, 1):
            slot.turn = []
            if slot.turns_to_share:
                slot.turns_to_share -= 1
                TURN.set(slot.turn)
            result, message.unit, slot.handled = None, unit, message
            try:
                if not message.lost and not (timed and self._has_expired(message)):
                    result = await (apart(call, message, copy_context()) if self.isolated else call(message))
            finally:
                slot.turn = message.unit = slot.handled = None
                # A handler may have caught the error of a lock that only the sharing has caused.
                waited = unit.watch is not None and unit.watch.waited
                if failed := result is not ACK or slot.spoiled or waited or unit.was_ended():
                    messages[:] = [message]
            if failed:
                return RELEASE
            slot.started = now = clock()
            late = now - began >= self._within or now > self.unchecked_until
            if late or self.shelf is not None or self.stopping or copy_context() != clean:
                del messages[count:]
        self._resize(len(messages), began)
        return ACK
