"""Workers for handlers that take a list.

A worker takes up to `Batch.size` messages. If it has fewer, it waits `Batch.wait` seconds for more. It decodes each
message and calls the handler once. A message that cannot be decoded is settled alone and leaves the batch.

All messages of a batch have the same bundle (a partition of a log). Others stay ready. A batch takes the lanes of all
its messages. It may contain several messages of one lane, in order. If one of them is retried, those behind it in its
lane are retried with it.

If a publish that can never succeed fails a batch, nobody knows which message is at fault. So each is retried alone.

A `PartialFailure` rolls a transactional batch back, and its first error fails all messages. But if that error discards
its message, the messages that have not failed run again without using an attempt.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Hashable, Iterable, Sequence
from contextvars import copy_context
from typing import Any, Final

from streamfw.broker import Delivery, Settlement
from streamfw.brokerkit.signal import Signal
from streamfw.codec import KeyedDecoder, decoded, undecoded
from streamfw.contracts.slot import TURN
from streamfw.errors import CodecUnavailable, PartialFailure
from streamfw.errors.elements import check_indices
from streamfw.errors.publishes import never_succeeds
from streamfw.errors.unawaited import check_awaited
from streamfw.message import MessageBatch
from streamfw.outcome import ACK, RELEASE, Ack, DeadLetter, Drop, NotYet, Outcome

from .context import apart, clean_context, one_turn
from .lanes import Lanes
from .plan import Plan
from .workers import PoolEvents, Slot, WorkerPool

__all__ = ["BatchWorkerPool"]

REMEMBERED: Final = 10_000  # a source may take back a message that was to run alone


class BatchWorkerPool(WorkerPool):
    """A worker pool for batches."""

    def __init__(self, plan: Plan, lanes: Lanes, events: PoolEvents, to_settle: Signal, done: list[Settlement]) -> None:
        super().__init__(plan, lanes, events, to_settle, done)
        assert plan.batch is not None
        self.batch, self.decode = plan.batch, plan.decode
        self._commits_position = plan.subscription.transactional and plan.capabilities.settlement == "positional"
        self.hurries = 0
        # Workers that wait for more messages. Each arrival wakes all of them before idle workers. Messages that fit
        # into none of their batches are left for an idle worker.
        self.lingering: set[Signal] = set()

    def hurry(self) -> None:
        """Let waiting workers begin with the messages that they have."""
        self.hurries += 1
        while self.idle:
            self.idle.pop().set()
        self._wake_lingering()

    def _wake_lingering(self) -> None:
        for woken in self.lingering:
            woken.set()

    def arrive(self, batch: Sequence[Delivery]) -> None:
        """See `WorkerPool.arrive`."""
        self._wake_lingering()
        super().arrive(batch)

    def front(self, deliveries: list[Delivery]) -> None:
        """See `WorkerPool.front`."""
        self._wake_lingering()
        super().front(deliveries)

    def abandon(self) -> None:
        """See `WorkerPool.abandon`."""
        super().abandon()
        self._wake_lingering()

    @property
    def has_idle(self) -> bool:
        """See `WorkerPool.has_idle`. A worker that waits for more messages counts too."""
        return bool(self.idle or self.lingering)

    def work(self, slot: Slot) -> Coroutine[Any, Any, None]:
        return self._work_batches(slot)

    async def _work_batches(self, slot: Slot) -> None:
        clean, suspects = clean_context(), self.policy.suspects
        while True:
            while not self.ready:
                if self.stopping:
                    return
                await self.rest()
            # The messages of this worker until the handler begins. Whoever holds the pool empties this list.
            messages: list[Delivery] = []
            slot.holds = messages
            self._collect(messages)
            if not messages:
                continue
            if len(messages) < self.batch.size and self.batch.wait and messages[0].message_id not in suspects:
                await self._linger(messages)
            slot.holds = []
            if self.ready and self.idle:
                self.wake()
            if messages:
                await self._handle(slot, messages)
            try:
                fit = copy_context() == clean and not slot.spoiled
            except Exception:  # a value whose == fails
                fit = False
            if not fit:
                return self.retire(slot, [])
            slot.message = None
            if self.clock() > self._slice_end:
                if self._marked:  # the loop has not turned since this slice began
                    await one_turn()
                self._new_slice()

    def _collect(self, messages: list[Delivery]) -> None:
        """Fill `messages` from the ready ones and take their lanes. Messages whose lane belongs to another worker are
        parked there. Messages of another bundle stay ready."""
        ready, table, size = self.ready, self.lanes.table, self.batch.size
        suspects = self.policy.suspects
        if not table and not suspects and self._collect_plain(messages):
            return
        others: list[Delivery] = []
        ours = {message.lane for message in messages}
        for lane in ours:  # first those that others have parked here meanwhile, because they came earlier
            parked = table.get(lane)
            while parked and len(messages) < size:
                if suspects and parked[0].message_id in suspects:
                    return
                messages.append(parked.popleft())
        while ready and len(messages) < size:
            message = ready.popleft()
            lane = message.lane
            if message.lost:
                self._forget(message)
                continue
            if messages and message.bundle != messages[0].bundle:
                others.append(message)
                continue
            if suspects and messages and not suspects.isdisjoint([message.message_id, messages[0].message_id]):
                others.append(message)
                break
            if lane is not None and lane not in ours:
                if lane in table:
                    self.lanes.park(lane, message)
                    continue
                table[lane] = None
                ours.add(lane)
            messages.append(message)
        ready.extendleft(reversed(others))

    def _collect_plain(self, messages: list[Delivery]) -> bool:
        """Do the same for messages without lanes and of one bundle, at a third of the cost. Return False if there are
        others."""
        ready = self.ready
        some = [ready.popleft() for _ in range(min(self.batch.size - len(messages), len(ready)))]
        if some:
            bundle = (messages or some)[0].bundle
            if [message for message in some if message.lane is not None or message.bundle is not bundle]:
                ready.extendleft(reversed(some))
                return False
        messages += some  # lost ones leave before the handler begins
        return True

    async def _linger(self, messages: list[Delivery]) -> None:
        loop = asyncio.get_running_loop()
        deadline, hurries = loop.time() + self.batch.wait, self.hurries
        if self.ready and self.idle:  # of another bundle
            self.wake()
        woken = Signal()
        self.lingering.add(woken)
        try:
            await self._gather(messages, woken, deadline, hurries)
        finally:
            self.lingering.discard(woken)

    async def _gather(self, messages: list[Delivery], woken: Signal, deadline: float, hurries: int) -> None:
        loop = asyncio.get_running_loop()
        while len(messages) < self.batch.size and self.hurries == hurries and self.shelf is None and not self.stopping:
            left = deadline - loop.time()
            if left <= 0:
                break
            self._worker_idle()  # let more be fetched
            await woken.wait_for(left)
            self._collect(messages)

    async def _handle(self, slot: Slot, messages: list[Delivery]) -> None:
        if self.clock() > self.unchecked_until and not self.may_begin(slot, messages):
            return
        lanes: dict[Hashable, None] = {}
        if self.lanes.table:
            lanes = dict.fromkeys(message.lane for message in messages if message.lane is not None)
        kept = [message for message in messages if not message.lost]
        if len(kept) < len(messages):  # lost while it waited
            for message in messages:
                if message.lost:
                    self._forget(message)
        bad: list[tuple[Delivery, Outcome]] = []
        good, values = self._decoded(self._unexpired(slot, kept, bad), bad)
        if bad and good:
            good, values = self._not_behind_retries(kept, good, values, bad)
            if good and self._commits_position:
                kept = self._settle_before(good[-1], kept, bad)
        outcomes: Sequence[Outcome] = ()
        if good:
            batch = MessageBatch(list(good), values)
            slot.turn = []
            TURN.set(slot.turn)
            slot.message, slot.started = batch, self.clock()
            outcomes = await self._call(slot, good, batch)
        if not bad and outcomes.count(ACK) == len(kept):
            self._acknowledge(kept, lanes)
            return
        self._settle(kept, {id(m): o for m, o in [*zip(good, outcomes, strict=True), *bad]}, lanes)

    def _unexpired(self, slot: Slot, messages: list[Delivery], bad: list[tuple[Delivery, Outcome]]) -> list[Delivery]:
        """Return the messages whose deadline has not passed, and add the others to `bad`."""
        slot.deadline, expiry = 0.0, self.expiry
        for message in expiry.candidates(messages):
            if (expired := expiry.outcome(slot, message)) is not None:
                bad.append((message, self.policy.outcome(message, expired)))
        gone = {id(message) for message, _ in bad}
        return [message for message in messages if id(message) not in gone] if gone else messages

    def _not_behind_retries(
        self, messages: list[Delivery], good: list[Delivery], values: list[object], bad: list[tuple[Delivery, Outcome]]
    ) -> tuple[list[Delivery], list[object]]:
        """Return the good messages that overtake no retried one of their lane, and their values. Add the others to
        `bad`."""
        retried = {id(message) for message, outcome in bad if not isinstance(outcome, Ack | Drop | DeadLetter)}
        value_of = dict(zip(map(id, good), values, strict=True))
        held_lanes: set[Hashable] = set()
        for message in messages:
            if id(message) in retried and message.lane is not None:
                held_lanes.add(message.lane)
            elif id(message) in value_of and message.lane in held_lanes:
                del value_of[id(message)]
                bad.append((message, self.policy.outcome(message, NotYet(0.0))))
        return [message for message in good if id(message) in value_of], list(value_of.values())

    def _settle_before(
        self, last: Delivery, messages: list[Delivery], bad: list[tuple[Delivery, Outcome]]
    ) -> list[Delivery]:
        """Settle the bad messages before `last`, and return all other messages. The batch's transaction commits the
        position behind `last`, so the commit waits for these settlements."""
        outcomes = {id(message): outcome for message, outcome in bad}
        end = [id(message) for message in messages].index(id(last))
        self._settle([message for message in messages[:end] if id(message) in outcomes], outcomes, {})
        return [message for message in messages[:end] if id(message) not in outcomes] + messages[end:]

    async def _call(self, slot: Slot, good: list[Delivery], batch: MessageBatch) -> list[Outcome]:
        if self.policy.suspects and len(good) == 1:
            self.policy.suspects.discard(good[0].message_id)
        slot.failed_elements = None
        try:
            result = await (apart(self.call, batch, copy_context()) if self.isolated else self.call(batch))
        except PartialFailure as partial:
            result = partial
        except BaseException as error:
            return self._raised(slot, good, error)
        try:
            return self._outcomes(good, result)
        except Exception as error:  # wrong indices, or a wrong return value
            return self._all_failed(slot, good, error)

    def _decoded(
        self, messages: list[Delivery], bad: list[tuple[Delivery, Outcome]]
    ) -> tuple[list[Delivery], list[Any]]:
        decode = self.decode
        if decode is None:
            return messages, list(messages)  # the handler takes the messages themselves, in its own list
        try:
            if not isinstance(decode, KeyedDecoder):
                return messages, [decode(message.body) for message in messages]
        except Exception:
            pass  # find the wrong one below
        good: list[Delivery] = []
        values: list[Any] = []
        for place, message in enumerate(messages):
            try:
                values.append(decoded(decode, message.body, message.key))
            except CodecUnavailable as outage:  # the rest waits too, or it would overtake this message
                bad += [(one, self.policy.outcome(one, outage)) for one in messages[place:]]
                break
            except Exception as error:
                bad.append((message, self.policy.outcome(message, undecoded(error, message.body))))
            else:
                good.append(message)
        return good, values

    def _outcomes(self, good: list[Delivery], result: Any) -> list[Outcome]:
        """Return one outcome per element, from the handler's result or exception."""
        if result is None:
            return [ACK] * len(good)
        if isinstance(result, Outcome):
            return [self.policy.outcome(message, result) for message in good]
        if isinstance(result, PartialFailure):
            check_indices(result.errors, len(good))
            result = [result.errors.get(index) for index in range(len(good))]
        if not isinstance(result, list | tuple) or len(result) != len(good):
            check_awaited(result)
            raise TypeError(
                f"a batch handler returns None or one outcome per element ({len(good)}), not {result!r:.200}"
            )
        for one in result:
            if one is not None and not isinstance(one, BaseException):
                check_awaited(result)
                raise TypeError(f"the outcome of an element is None, an outcome or an exception, not {one!r:.200}")
        return [
            ACK if one is None else self.policy.outcome(message, one) for message, one in zip(good, result, strict=True)
        ]

    def _raised(self, slot: Slot, good: list[Delivery], error: BaseException) -> list[Outcome]:
        """Return the outcomes of a batch whose call has raised `error`."""
        failed = slot.failed_elements
        if failed is None:
            return self._all_failed(slot, good, error)
        try:
            check_indices(failed, len(good))
        except (IndexError, TypeError) as mistake:
            return self._all_failed(slot, good, mistake)
        if isinstance(error, Drop) and slot.left is None:  # the policy would report a drop that may have to wait
            return self._end_only_failed(good, failed, None)
        return self._all_failed(slot, good, error, failed)

    def _all_failed(
        self, slot: Slot, good: list[Delivery], error: BaseException, failed: dict[int, BaseException] | None = None
    ) -> list[Outcome]:
        """`failed`: see `Slot.failed_elements`. `error` then belongs to the first of these elements."""
        if len(good) > 1 and never_succeeds(error):
            self._run_alone(good)
        first = good[min(failed)] if failed else good[0]
        outcome = self.outcome_of(slot, first, error)
        if outcome is RELEASE:
            return [RELEASE] * len(good)
        if failed and isinstance(outcome, Ack | Drop):
            return self._end_only_failed(good, failed, outcome)
        if isinstance(error, asyncio.CancelledError) and slot.expired:
            error = self.timed_out(slot, error)
        return [outcome if message is first else self.policy.outcome(message, error) for message in good]

    def _end_only_failed(
        self, good: list[Delivery], failed: dict[int, BaseException], outcome_of_first: Outcome | None
    ) -> list[Outcome]:
        """Give each failed element of a transactional batch its own outcome, and let the other messages run again."""
        first = min(failed)
        outcomes: list[Outcome] = []
        waiting_lanes: set[Hashable] = set()
        for index, message in enumerate(good):
            if index not in failed:
                outcome = self.policy.outcome(message, NotYet(0.0))
            elif message.lane in waiting_lanes:  # the message comes again with its lane, and would fail that batch too
                self._run_alone([message])
                outcome = NotYet(0.0)
            elif index == first and outcome_of_first is not None:
                outcome = outcome_of_first
            else:
                outcome = self.policy.outcome(message, failed[index])
            if message.lane is not None and not isinstance(outcome, Ack | Drop | DeadLetter):
                waiting_lanes.add(message.lane)
            outcomes.append(outcome)
        return outcomes

    def _run_alone(self, messages: list[Delivery]) -> None:
        if len(self.policy.suspects) > REMEMBERED:
            self.policy.suspects.clear()
        self.policy.suspects.update(message.message_id for message in messages)

    def _acknowledge(self, messages: list[Delivery], lanes: dict[Hashable, None]) -> None:
        """Acknowledge a whole batch. The short form of `_settle`."""
        self._done += [Settlement(message, ACK) for message in messages]
        self._to_settle.set()
        if not self.stopping:
            self._give_up(lanes)

    def _settle(self, messages: list[Delivery], outcomes: dict[int, Outcome], lanes: dict[Hashable, None]) -> None:
        """Settle each message. The batch gives up its `lanes`, except those of retried messages."""
        again: dict[Hashable, list[Delivery]] = {}
        for message in messages:
            outcome, lane = outcomes[id(message)], message.lane
            if lane is not None and lane in again:
                again[lane].append(message)
            elif outcome is ACK:
                self._done.append(Settlement(message, ACK))
            elif self._end_not_acked(message, outcome) and lane is not None:
                again[lane] = []
        self._to_settle.set()
        if self.stopping:
            return  # everything unsettled is left to the source
        for lane, behind in again.items():
            # The retried message keeps the lane. Those behind it in this batch go before the parked ones.
            self.lanes.put_first(lane, behind)
        self._give_up(lane for lane in lanes if lane not in again)

    def _give_up(self, lanes: Iterable[Hashable]) -> None:
        for lane in lanes:
            self.front(list(self.lanes.table.pop(lane, None) or ()))
