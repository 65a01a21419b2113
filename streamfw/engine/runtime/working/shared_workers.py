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

from streamfw.broker import Delivery, Settlement, UnitOfWork
from streamfw.brokerkit.signal import Signal
from streamfw.contracts.slot import SLOT, Slot
from streamfw.contracts.store.transactions import LOCK_WAIT
from streamfw.engine.runtime.state.plan import Plan
from streamfw.engine.runtime.waiting.lanes import Lanes
from streamfw.message import MessageBatch
from streamfw.outcome import ACK, RELEASE, SETTLED, Outcome
from streamfw.outcome.policy import REMEMBERED
from streamfw.util.clock import wall_time

from .batch_workers import BatchWorkerPool
from .context import unchanged
from .workers import PoolEvents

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
        self._alone: set[str] = set()  # by message id, because the source may deliver one anew
        self._contended_until = -math.inf

    def _collect(self, messages: list[Delivery]) -> None:
        """Take a group, and leave idle workers their part."""
        ready = self.ready
        table = self.lanes.table
        alone = self._alone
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
                or (alone and message.message_id in alone)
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
        lanes = self._lanes_of(messages)
        first = messages[0]
        if len(messages) > 1:
            outcomes = await self._share(slot, messages)
        elif first.lost:
            self._forget(messages.pop())
            outcomes = []
        elif self.expiry.candidates(messages) and (expired := self.expiry.outcome(slot, first)) is not None:
            outcomes = [self.policy.outcome(first, expired)]
        else:
            outcomes = [await self._call_alone(slot, first)]
            self._resize(1, began)
        self._settle(messages[: len(outcomes)], outcomes, lanes)
        self.front(messages[len(outcomes) :])

    def _resize(self, handled: int, began: float) -> None:
        """Take only what fits into the time, because other workers cannot begin the rest."""
        fitting = self._within * handled / max(self.clock() - began, 1e-6)
        self._size = min(self.batch.size, 2 * self._size, math.ceil(fitting))

    async def _call_alone(self, slot: Slot, message: Delivery) -> Outcome:
        self._alone.discard(message.message_id)
        original = self.originals.of(message)
        slot.begin_call(message, self.clock())
        try:
            result = await self.call(message)
        except BaseException as error:
            result = self.result_of(slot, error)
        return self._decide(slot, message, original, result)

    async def _share(self, slot: Slot, messages: list[Delivery]) -> list[Outcome]:
        """Return the outcomes of the committed messages, which are the first ones."""
        originals = list(map(self.originals.of, messages))
        slot.begin_call(MessageBatch(list(messages), []), self.clock())
        group = MessageBatch(list(messages), [])
        try:
            result = await self._together(group)
        except KeyboardInterrupt as error:
            slot.note_stop("spoiled")
            result = RELEASE
            self._on_failure(error)
        except BaseException as error:
            if isinstance(error, GeneratorExit) and asyncio.current_task(self._loop) is not slot.task:
                raise  # the worker's coroutine is being closed
            result = type(error)
        if result is ACK or result is SETTLED:
            return [self.policy.outcome(message, result) for message in group.messages]
        self.originals.restore_all(messages, originals)
        logger.debug("%s: a shared transaction was rolled back: %r", self._where, result)
        if len(self._alone) > REMEMBERED:
            self._alone.clear()
        self._alone.update(message.message_id for message in group.messages)
        self._size = max(1, self._size // 2)
        if self.clock() - slot.started >= LOCK_WAIT:
            self._contended_until = self.clock() + CONTENDED
        return []

    async def _call_each(self, group: MessageBatch) -> Outcome:
        """Call the handlers in the open transaction. `group` keeps the handled messages, or the one that failed."""
        slot = SLOT.get()
        messages = cast("list[Delivery]", group.messages)
        began = self.clock()
        timed = self.expiry.candidates(messages)
        slot.end_shared_call()
        clean = copy_context()
        for count, message in enumerate(messages, 1):
            succeeded = False
            try:
                if not message.lost and not (timed and self._has_expired(message)):
                    succeeded = await self._call_within(slot, group.unit, message)
            finally:
                if not succeeded:
                    messages[:] = [message]
            if not succeeded:
                return RELEASE
            slot.restart()
            late = slot.started - began >= self._within or slot.started > self.unchecked_until
            if late or self.shelf is not None or self.stopping or unchanged(clean) is None:
                del messages[count:]
        self._resize(len(messages), began)
        return ACK

    async def _call_within(self, slot: Slot, unit: UnitOfWork, message: Delivery) -> bool:
        """Call one handler of a group, and return whether the group can still commit."""
        slot.begin_call(slot.message, slot.started, message)
        message.unit = unit
        try:
            result = await self.call(message)
        finally:
            message.unit = None
            slot.end_shared_call()
        # A handler may have caught the error of a lock that only the sharing has caused.
        waited = unit.watch is not None and unit.watch.waited
        return result is ACK and not slot.stops and not waited and not unit.was_ended()
