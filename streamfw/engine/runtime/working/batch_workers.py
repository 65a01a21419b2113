"""Workers for handlers that take a list.

A worker takes up to `Batch.size` messages. If it has fewer, it waits `Batch.wait` seconds for more. It decodes each
message and calls the handler once. A message that cannot be decoded is settled alone and leaves the batch.

All messages of a batch have the same bundle (a partition of a log). Others stay ready. A batch takes the lanes of all
its messages. It may contain several messages of one lane, in order.
`streamfw.outcome` decides which of them come again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Coroutine, Hashable, Iterable, Sequence
from typing import Any

from streamfw.broker import Delivery, Settlement
from streamfw.brokerkit.signal import Signal
from streamfw.codec import KeyedDecoder, decoded, undecoded
from streamfw.engine.runtime.state.plan import Plan
from streamfw.engine.runtime.waiting.lanes import Lanes
from streamfw.errors import CodecUnavailable
from streamfw.message import MessageBatch
from streamfw.outcome import ACK, NotYet, Outcome
from streamfw.outcome.asking import BATCH_CALL, BatchCall
from streamfw.outcome.deciding import Ending, Options, Verdict, in_key_order
from streamfw.outcome.reading import Uncalled

from .context import clean_context, unchanged
from .workers import PoolEvents, Slot, WorkerPool

__all__ = ["BatchWorkerPool"]


class BatchWorkerPool(WorkerPool):
    """A worker pool for batches."""

    def __init__(self, plan: Plan, lanes: Lanes, events: PoolEvents, to_settle: Signal, done: list[Settlement]) -> None:
        super().__init__(plan, lanes, events, to_settle, done)
        assert plan.batch is not None
        self.batch = plan.batch
        self.decode = plan.decode
        self._commits_position = plan.subscription.transactional and plan.capabilities.settlement == "positional"
        self._transactional = plan.transactional
        self._retries_hold_key = plan.retries_hold_key and not plan.capabilities.overtaking
        self.hurries = 0
        self._has_lingered = False  # The next batch has had its wait, and then found its template's workers busy.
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
        return bool(self.idle or self.lingering) and (self.member is None or not self.member.is_waiting)

    def work(self, slot: Slot) -> Coroutine[Any, Any, None]:
        return self._work_batches(slot)

    async def _work_batches(self, slot: Slot) -> None:
        clean = clean_context()
        suspects = self.policy.suspects
        while True:
            while not self.ready or (self.member is not None and not self._takes_turn()):
                if self.stopping:
                    return
                await self.rest()
            # The messages of this worker until the handler begins. Whoever holds the pool empties this list.
            messages: list[Delivery] = []
            slot.hold(messages)
            self._collect(messages)
            if not messages:
                continue
            if self._has_lingered:
                self._has_lingered = False
            elif len(messages) < self.batch.size and self.batch.wait and messages[0].message_id not in suspects:
                await self._linger(messages)
                if messages and not self._takes_turn():
                    self._has_lingered = True
                    self.give_back(slot.take_holds())
                    continue
            slot.take_holds()
            if self.ready and self.idle:
                self.wake()
            if messages:
                await self._handle(slot, messages)
                slot.end_call()
            if unchanged(clean) is None or slot.stops:
                return self.retire(slot)
            if self.clock() > self._slice_end:
                await self._pass(slot)

    def _collect(self, messages: list[Delivery]) -> None:
        """Fill `messages` from the ready ones and take their lanes. Messages whose lane belongs to another worker are
        parked there. Messages of another bundle stay ready."""
        if not self.lanes.table and not self.policy.suspects and self._collect_plain(messages):
            return
        ours = {message.lane for message in messages}
        if self._collect_parked(messages, ours):
            self._collect_ready(messages, ours)

    def _collect_parked(self, messages: list[Delivery], ours: set[Hashable]) -> bool:
        """Add the messages that other workers have parked in our lanes, because they came before the ready ones.

        Return False at a message that must run alone. A ready message would overtake it.
        """
        suspects = self.policy.suspects
        for lane in ours:
            parked = self.lanes.table.get(lane)
            while parked and len(messages) < self.batch.size:
                if suspects and parked[0].message_id in suspects:
                    return False
                messages.append(parked.popleft())
        return True

    def _collect_ready(self, messages: list[Delivery], ours: set[Hashable]) -> None:
        ready = self.ready
        table = self.lanes.table
        size = self.batch.size
        suspects = self.policy.suspects
        others: list[Delivery] = []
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
        deadline = loop.time() + self.batch.wait
        hurries = self.hurries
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
        lanes = self._lanes_of(messages)
        kept = self._without_lost(messages)
        options = self.policy.options_of_batch(self._transactional, self._retries_hold_key)
        good, values, endings = self._check_batch(slot, options, kept)
        if good and endings and self._commits_position:
            kept = self._settle_before(good[-1], kept, endings)
        verdict: Verdict = []
        if good:
            originals = list(map(self.originals.of, good))
            if endings:
                slot.note_uncalled([message for message in kept if id(message) in endings])
            result = await self._call(slot, options, good, values)
            slot.note_uncalled(())
            if result is None and not endings:
                self._acknowledge(kept, lanes)
                return
            verdict = self.policy.verdict(options, good, result, len(good))
            if not all(ending.succeeded for ending in verdict):
                self.originals.restore_all(good, originals)
        if endings:
            endings.update(zip(map(id, good), verdict, strict=True))
            verdict = in_key_order(options, [endings[id(message)] for message in kept])
        self._settle(kept, self.policy.conclude(verdict), lanes)

    def _lanes_of(self, messages: list[Delivery]) -> dict[Hashable, None]:
        """Return the lanes of collected messages, as an ordered set."""
        if not self.lanes.table:
            return {}
        return dict.fromkeys(message.lane for message in messages if message.lane is not None)

    def _without_lost(self, messages: list[Delivery]) -> list[Delivery]:
        """Forget the messages that this process has lost while they waited, and return the others."""
        kept = [message for message in messages if not message.lost]
        if len(kept) < len(messages):
            for message in messages:
                if message.lost:
                    self._forget(message)
        return kept

    def _check_batch(
        self, slot: Slot, options: Options, messages: list[Delivery]
    ) -> tuple[list[Delivery], list[object], dict[int, Ending]]:
        """Return the messages for the handler, their values, and the endings of the others by their `id`."""
        bad: dict[int, BaseException] = {}
        for message in self.expiry.candidates(messages):
            if (expired := self.expiry.outcome(slot, message)) is not None:
                bad[id(message)] = expired
        values = self._decoded(_without(messages, bad), bad)
        if not bad:
            return messages, values, {}
        value_of = dict(zip(map(id, _without(messages, bad)), values, strict=True))
        verdict = self.policy.verdict(options, messages, Uncalled(map(bad.get, map(id, messages))), len(messages))
        endings = {id(ending.message): ending for ending in verdict if not ending.succeeded}
        good = _without(messages, endings)
        return good, [value_of[id(message)] for message in good], endings

    def _decoded(self, messages: list[Delivery], bad: dict[int, BaseException]) -> list[object]:
        """Return the values of the messages that can be decoded, and add the errors of the others to `bad`."""
        decode = self.decode
        if decode is None:
            return list(messages)  # the handler takes the messages themselves, in its own list
        try:
            if not isinstance(decode, KeyedDecoder):
                return [decode(message.body) for message in messages]
        except Exception:
            pass  # find the wrong one below
        values: list[object] = []
        for place, message in enumerate(messages):
            try:
                values.append(decoded(decode, message.body, message.key))
            except CodecUnavailable as outage:  # the rest waits too, or it would overtake this message
                bad.update(dict.fromkeys(map(id, messages[place:]), outage))
                break
            except Exception as error:
                bad[id(message)] = undecoded(error, message.body)
        return values

    def _settle_before(self, last: Delivery, messages: list[Delivery], endings: dict[int, Ending]) -> list[Delivery]:
        """Settle the messages before `last` that have `endings`, and return all other messages. The batch's transaction
        commits the position behind `last`, so the commit waits for these settlements."""
        end = [id(message) for message in messages].index(id(last))
        ended = [message for message in messages[:end] if id(message) in endings]
        self._settle(ended, self.policy.conclude([endings[id(message)] for message in ended]), {})
        return _without(messages[:end], endings) + messages[end:]

    async def _call(self, slot: Slot, options: Options, messages: list[Delivery], values: list[object]) -> object:
        """Return what the handler returns or raises."""
        if self.policy.suspects and len(messages) == 1:
            self.policy.suspects.discard(messages[0].message_id)
        batch = MessageBatch(list(messages), values)
        slot.begin_call(batch, self.clock())
        slot.share_turn()
        token = BATCH_CALL.set(BatchCall(options))
        try:
            result = await self.call(batch)
        except BaseException as error:
            result = self.result_of(slot, error)
        if not slot.stops:  # a coroutine that is being closed has left its context
            BATCH_CALL.reset(token)
        return result

    def _acknowledge(self, messages: list[Delivery], lanes: dict[Hashable, None]) -> None:
        """Acknowledge a whole batch. The short form of `_settle`."""
        self._done += [Settlement(message, ACK) for message in messages]
        self._to_settle.set()
        if not self.stopping:
            self._give_up(lanes)

    def _settle(self, messages: list[Delivery], outcomes: list[Outcome], lanes: dict[Hashable, None]) -> None:
        """Settle each message. The batch gives up its `lanes`, except those of retried messages."""
        again: dict[Hashable, list[Delivery]] = {}
        put_off: list[tuple[Delivery, Outcome]] = []
        for message, outcome in zip(messages, outcomes, strict=True):
            lane = message.lane
            if lane is not None and lane in again:
                again[lane].append(message)
            elif outcome is ACK:
                self._done.append(Settlement(message, ACK))
            elif lane is None and isinstance(outcome, NotYet):
                put_off.append((message, outcome))
            elif self._end_not_acked(message, outcome) and lane is not None:
                again[lane] = []
        for message, outcome in reversed(put_off):  # each returns to the front, so this keeps their order
            self._end_not_acked(message, outcome)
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


def _without(messages: list[Delivery], ids: Collection[int]) -> list[Delivery]:
    return [message for message in messages if id(message) not in ids] if ids else messages
