"""Continues messages that an earlier process had: their delays, their attempts, and the search for a poison message.

The sources of queues and of streams use it. A *killer* is a message that crashes its process, and a *suspect* may be
one. A *lane* is the deliveries of one key, which run one after another.

RabbitMQ only reports that a message was delivered before. It counts a drain like a crash, and a waiting message like a
running one. So the evidence is in the `AttemptLog`. A message that comes for the first time has no record there, until
it waits for a retry in the process. Therefore the first crash counts for no message.

A *returned* (redelivered) message gets a *crash record* before it is delivered. That record describes the state after a
crash, and is undone when the message is settled, waits for a retry, or is released in good order. So a record that the
next process finds is true, and the rules of `streamfw.brokerkit.suspects` apply to it. A return without a record is no
evidence, because an orderly stop causes one too.

At first, only messages are delivered that can start at once. A killer is among these, because the messages before it
were acknowledged. Their number per worker, the *stride*, grows with the messages that have survived, so a backlog needs
few writes. A crash uses no attempt of such a larger group, and only makes the next process deliver its messages with
care.

A message that cannot start, because its delay lasts or its key waits, is delivered without a write.

Each crash brings all messages of the process nearer to a quorum queue's delivery limit. Without ordering, messages near
that limit are published again, which resets their count. With ordering they must keep their position. Then they run one
by one, and the first crash alone ends a killer, so that it costs the others only one return.
"""

from __future__ import annotations

import hashlib
import logging
import time
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Hashable, Iterable, Sequence
from typing import Final

from streamfw.broker import Delivery, Subscription
from streamfw.brokerkit import Signal
from streamfw.brokerkit.suspects import ALONE, SURVIVED, Isolator, bury, is_condemned, is_suspect, mark, together

from .attempt_log import AttemptLog, AttemptRecord
from .delivery import RabbitDelivery, return_count

log = logging.getLogger("streamfw.rabbit")

_STALL_SECONDS: Final = 0.05  # after this time without a settlement, delivered messages may be waiting for a limit
_MAX_SOLO_AFTER_SUSPECT: Final = 100  # messages behind a suspect that are handled alone, if the delivery limit is near


class _TrackedDelivery:
    """A delivery and what is known about it."""

    __slots__ = ("delivery", "has_crash_record", "name", "record", "was_returned")

    def __init__(self, delivery: RabbitDelivery, was_returned: bool) -> None:
        self.delivery = delivery
        self.was_returned = was_returned
        self.name = record_name_of(delivery)  # the name of its record in the attempt log
        self.record: AttemptRecord | None = None  # as it was read, or stored for a retry; never the crash record
        self.has_crash_record = False

    @property
    def recovered(self) -> int:
        """The crash count of its record, as in `streamfw.brokerkit.suspects`."""
        return 0 if self.record is None else self.record.recovered


def record_name_of(delivery: RabbitDelivery) -> str:
    """Return the name of a message's record. Ids may be missing or repeated, so the content counts too."""
    identity = (delivery.message_id, delivery.key, float(delivery.timestamp), delivery.origin_headers())
    digest = hashlib.blake2b(ascii(identity).encode(), digest_size=10)
    digest.update(delivery.body)
    return digest.hexdigest()


def _deliveries(entries: Iterable[_TrackedDelivery]) -> list[RabbitDelivery]:
    return [entry.delivery for entry in entries]


def _truncate(text: str, max_bytes: int) -> str:
    """Return `text` as valid UTF-8 of at most `max_bytes` bytes."""
    return text[:max_bytes].encode(errors="backslashreplace")[:max_bytes].decode(errors="ignore")


class Recovery:
    """Decides when the returned messages of one source are delivered. Others wait behind them, in `queue`.

    - `near_limit_count`: from this ``x-delivery-count`` on, the server's delivery limit is near. None: there is no
      limit.
    - `is_exclusive`: one process at a time has the messages.
    - `commit`: makes the source's settlements durable.
    - `republish`: publishes a copy of a message, and acknowledges the original. None: messages must keep their
      position.
    """

    def __init__(
        self,
        subscription: Subscription,
        attempt_log: AttemptLog,
        *,
        near_limit_count: int | None,
        is_exclusive: bool,
        commit: Callable[[], Awaitable[None]],
        republish: Callable[[RabbitDelivery], None] | None = None,
    ) -> None:
        self._subscription = subscription
        self.attempt_log = attempt_log
        self._near_limit_count = near_limit_count
        self._is_exclusive = is_exclusive
        self._commit = commit
        self._republish = republish
        self._batch_size = subscription.batch or 1
        self._capacity = subscription.workers * self._batch_size  # messages that all workers handle at once
        self.queue: deque[_TrackedDelivery] = deque()  # not delivered to the pump yet, in order
        self.unread: list[_TrackedDelivery] = []  # the returned ones among them whose records were not read yet
        # Those that have a record, by the `id` of their delivery. The source calls `record_settled` while there are
        # any.
        self.recorded: dict[int, _TrackedDelivery] = {}
        # By `id`: delivered with a crash record, and running or about to.
        self._in_flight: dict[int, _TrackedDelivery] = {}
        self._waiting_lanes: set[Hashable] = set()  # lanes whose first message waits for a retry or a limit
        self._survivor_count = 0  # messages with a crash record whose handlers have ended
        self._last_take_at = 0.0  # by `time.monotonic`
        self._has_seen_crash = False  # a record has named a suspect
        # Counts changes of the queue by others, so that a method that has waited can detect them.
        self._interrupt_count = 0
        self._progress = Signal()  # wakes a waiting `take`
        self._suspects: list[_TrackedDelivery] = []  # those of the latest isolation
        self._isolator = Isolator(subscription, self, log)

    # Arriving

    def add(self, deliveries: Iterable[RabbitDelivery], is_returned: Callable[[RabbitDelivery], bool]) -> None:
        """Queue deliveries. Call `read_records` while there are `unread` ones, and `take` while there is a `queue`."""
        if not self.queue and time.monotonic() > self._last_take_at + 1.0:
            self._survivor_count = 0
            self._has_seen_crash = False
        entries = [_TrackedDelivery(delivery, is_returned(delivery)) for delivery in deliveries]
        self.queue += entries
        self.unread += [entry for entry in entries if entry.was_returned]

    async def read_records(self) -> dict[str, AttemptRecord]:
        """Apply the stored records to the `unread` deliveries, and return the other records by name."""
        interrupts = self._interrupt_count
        records = await self.attempt_log.read()
        if interrupts != self._interrupt_count:
            return records
        entries = self.unread
        self.unread = []
        for entry in self.recorded.values():  # of two equal messages, the first has the record
            records.pop(entry.name, None)
        for entry in entries:
            delivery = entry.delivery
            record = records.pop(entry.name, None)
            # Without an id, the record may be that of an equal message which runs in another process.
            if record is not None and (
                delivery.message_id or self._is_exclusive or return_count(delivery.raw) > record.returned
            ):
                entry.record = record
                self.recorded[id(delivery)] = entry
                delivery.attempt = max(delivery.attempt, record.count)
                delivery.last_error = record.error
                self._has_seen_crash |= is_suspect(record.recovered)
        return records

    # Delivering

    async def take(self, limit: int) -> list[RabbitDelivery]:
        """Return the next deliveries, or none after a short wait."""
        pump = self._subscription.pump
        self._last_take_at = time.monotonic()
        if self._isolator.active or pump.solo.holds(pump):
            await self._progress.wait_for(_STALL_SECONDS)
            return []
        if await self._republish_near_limit():
            return []
        if unrecorded := self._deliverable_without_record(limit):
            return self._deliver(unrecorded)
        stride = max(1, self._survivor_count // self._capacity)
        chosen = self._choose_next(limit, stride)
        if not chosen:
            await self._progress.wait_for(_STALL_SECONDS)
            if time.monotonic() >= self._last_take_at + _STALL_SECONDS * 0.9:  # timers may be a little early
                self._forget_stalled()
        elif self._is_condemned(chosen[0]):
            await self._dead_letter(chosen[0])
        elif self._is_suspect(chosen[0]):
            interrupts = self._interrupt_count
            recovered = max(entry.recovered for entry in chosen)
            self._suspects = chosen
            if await self._isolator.begin(_deliveries(chosen), recovered, lambda: interrupts != self._interrupt_count):
                return self._deliver(chosen)
        elif all(entry.has_crash_record for entry in chosen):
            return self._deliver(chosen)
        elif free_workers := pump.reserve_workers(self._progress.set):
            del chosen[free_workers * self._batch_size * stride :]
            if await self._store_crash_records(chosen, stride):
                return self._deliver(chosen)
        else:
            await self._progress.wait_for(_STALL_SECONDS)
        return []

    async def _store_crash_records(self, chosen: list[_TrackedDelivery], stride: int) -> bool:
        """Store the crash records of `chosen`, and of the remainder of their stride. Return False if the queue has
        changed.

        A fetch may ask for one message only, because the pump's prefetch shrinks when writes are slow.
        """
        interrupts = self._interrupt_count
        remainder = self._choose_next(len(self.queue), stride) if stride > 1 else []
        for entry in [*chosen, *(entry for entry in remainder if entry.record is None)]:
            if not entry.has_crash_record:
                self._put_crash_record(entry, entry.recovered + 1, counted=stride == 1 or entry.recovered > 0)
        await self.attempt_log.flush()
        return interrupts == self._interrupt_count

    def _deliver(self, entries: list[_TrackedDelivery]) -> list[RabbitDelivery]:
        """Take entries out of the queue, and return their deliveries. The pump postpones those whose delay lasts."""
        self._remove(entries)
        for entry in entries:
            if entry.has_crash_record:
                self._in_flight[id(entry.delivery)] = entry
            elif entry.record is not None:
                self._subscription.pump.postpone(entry.delivery, entry.record.remaining_delay())
        return _deliveries(entries)

    def _remove(self, entries: list[_TrackedDelivery]) -> None:
        removed = set(entries)
        self.queue = deque(entry for entry in self.queue if entry not in removed)

    def _deliverable_without_record(self, limit: int) -> list[_TrackedDelivery]:
        """Return the first entries that need no crash record: those that cannot start now, or any if none is a returned
        one.
        """
        if not any(entry.was_returned for entry in self.queue):
            return list(self.queue)[:limit]
        entries: list[_TrackedDelivery] = []
        blocked_lanes: set[Hashable] = set()
        for entry in self.queue:
            lane = entry.delivery.lane
            if lane is not None and lane in blocked_lanes:
                continue
            if entry.record is not None and entry.record.remaining_delay():
                self._mark_lane_waiting(lane)
            elif lane not in self._waiting_lanes:
                blocked_lanes.add(lane)
                continue
            entries.append(entry)
            if len(entries) == limit:
                break
        return entries

    def _mark_lane_waiting(self, lane: Hashable | None) -> None:
        if lane is not None and self._subscription.retries_hold_key:
            self._waiting_lanes.add(lane)

    def _choose_next(self, limit: int, stride: int) -> list[_TrackedDelivery]:
        """Return the first entries that may start together: of free lanes, and all or none of them suspects."""
        busy_count = max(len(self._in_flight), len(self._subscription.pump.at_work()))
        count_by_lane = Counter(entry.delivery.lane for entry in self._in_flight.values())
        running_lanes = set(count_by_lane)
        blocked_lanes: set[Hashable] = set()
        chosen: list[_TrackedDelivery] = []
        for entry in self.queue:
            lane = entry.delivery.lane
            is_a_suspect = self._is_suspect(entry)
            per_worker = self._batch_size * (1 if entry.recovered or is_a_suspect else stride)
            if lane is not None and (
                lane in blocked_lanes or count_by_lane[lane] >= per_worker or (is_a_suspect and lane in running_lanes)
            ):
                blocked_lanes.add(lane)
                continue
            if chosen and is_a_suspect != self._is_suspect(chosen[0]):
                break
            limit = min(limit, self._subscription.workers * per_worker - busy_count)
            if is_a_suspect:
                limit = min(limit, self._max_group_size(entry))
            if len(chosen) >= limit:
                break
            count_by_lane[lane] += 1
            chosen.append(entry)
        return chosen

    def _forget_stalled(self) -> None:
        """Stop counting delivered messages that do not start although a worker is free. They wait for a limit."""
        running = self._subscription.pump.at_work()
        if len(running) < self._subscription.workers and not self._subscription.pump.template_is_occupied:
            active = {id(delivery) if delivery.lane is None else delivery.lane for delivery in running}
            for delivery_id, entry in list(self._in_flight.items()):
                lane = entry.delivery.lane
                if (delivery_id if lane is None else lane) not in active:
                    del self._in_flight[delivery_id]
                    if lane is not None:
                        self._waiting_lanes.add(lane)

    def _put_crash_record(self, entry: _TrackedDelivery, recovered: int, counted: bool = True) -> None:
        """Put the record that is true if the process dies. `counted`: the crash uses an attempt."""
        delivery = entry.delivery
        entry.has_crash_record = True
        self.recorded[id(delivery)] = entry
        self.attempt_log.put(
            entry.name, AttemptRecord(delivery.attempt + counted, recovered, returned=return_count(delivery.raw))
        )

    def _undo_crash_record(self, entry: _TrackedDelivery) -> None:
        if entry.has_crash_record:
            entry.has_crash_record = False
            self.attempt_log.put(
                entry.name,
                AttemptRecord(0) if entry.record is None else AttemptRecord(entry.record.count, entry.recovered),
            )

    # Suspects

    def _is_near_limit(self, entry: _TrackedDelivery) -> bool:
        """Return whether the message is near its queue's delivery limit."""
        if self._near_limit_count is None:
            return False
        returns = return_count(entry.delivery.raw)
        # Returns that a message has not caused itself may be those of other killers, and more of them may follow.
        foreign_returns = returns - entry.recovered % ALONE
        return returns >= self._near_limit_count or (
            self._republish is None and foreign_returns >= self._near_limit_count // 2
        )

    async def _republish_near_limit(self) -> bool:
        """Republish messages near the delivery limit before the next crash, unless they have run alone.

        Returns whether there were any.
        """
        if self._republish is None or not self._has_seen_crash:
            return False
        near_limit = [entry for entry in self.queue if entry.recovered < ALONE and self._is_near_limit(entry)]
        if not near_limit:
            return False
        self._remove(near_limit)
        for entry in near_limit:
            self._republish(entry.delivery)
        self.record_settled(_deliveries(near_limit))
        await self._commit()
        return True

    def _is_suspect(self, entry: _TrackedDelivery) -> bool:
        return is_suspect(entry.recovered) or (
            self._has_seen_crash and self._survivor_count < _MAX_SOLO_AFTER_SUSPECT and self._is_near_limit(entry)
        )

    def _max_group_size(self, entry: _TrackedDelivery) -> int:
        """Return how many suspects may run together with this one, itself included."""
        return 1 if self._is_near_limit(entry) else together(entry.recovered, self._capacity)

    def _is_condemned(self, entry: _TrackedDelivery) -> bool:
        """Return whether a killer becomes a dead letter now. Near the delivery limit it gets no further attempts."""
        attempts = 0 if self._is_near_limit(entry) else self._subscription.attempts
        return is_condemned(entry.recovered, entry.delivery.attempt, attempts)

    async def _dead_letter(self, entry: _TrackedDelivery) -> None:
        """Make the dead letter, and acknowledge its original before another crash could repeat it."""
        delivery = entry.delivery
        attempts = self._subscription.attempts
        interrupts = self._interrupt_count
        reason = ""
        if attempts is None or delivery.attempt <= attempts:
            reason = "its queue's delivery limit is near, which would end other messages too"
        self._remove([entry])

        def is_open() -> bool:
            return id(delivery) in self.recorded and interrupts == self._interrupt_count

        await bury(self._subscription, delivery, is_open, lambda: self._progress.wait_for(_STALL_SECONDS), reason)
        await self._commit()

    async def rests(self, seconds: float, but: Sequence[RabbitDelivery] = ()) -> bool:
        """See `Evidence.rests`."""
        return await self._subscription.pump.quiesce(seconds)

    async def note_begin(self, suspects: Sequence[RabbitDelivery], alone: bool) -> bool:
        """See `Evidence.note_begin`."""
        interrupts = self._interrupt_count
        for entry in self._suspects:
            self._put_crash_record(entry, (mark(entry.recovered, ALONE) if alone else entry.recovered) + 1)
        await self.attempt_log.flush()
        if interrupts == self._interrupt_count:
            return True
        for entry in self._suspects:
            self._undo_crash_record(entry)
        return False

    async def note_end(self, suspects: Sequence[RabbitDelivery], survived: bool) -> None:
        """See `Evidence.note_end`."""
        first = self._suspects[0]
        if survived and first.has_crash_record:
            self._put_crash_record(first, mark(first.recovered, SURVIVED) + 1)
        await self.attempt_log.flush()  # the next crash is not theirs
        self._progress.set()

    # Leaving

    def record_retry(self, delivery: RabbitDelivery) -> None:
        """Store the attempt and the delay of a delivery that waits in the process. It has survived its handler."""
        entry = self.recorded.get(id(delivery)) or _TrackedDelivery(delivery, False)
        self._mark_survived(entry)
        self._mark_lane_waiting(delivery.lane)
        delay = self._subscription.pump.pause_left(delivery)
        entry.record = AttemptRecord(
            delivery.attempt,
            pause=delay,
            returned=return_count(delivery.raw),
            error=_truncate(delivery.last_error, 400),
            message_id=_truncate(delivery.message_id, 255),
            key=None if delivery.key is None else _truncate(delivery.key, 100),
        )
        self.recorded[id(delivery)] = entry
        self.attempt_log.put(entry.name, entry.record)

    def record_settled(self, deliveries: Iterable[Delivery]) -> None:
        """Remove the records of settled deliveries."""
        for delivery in deliveries:
            if (entry := self.recorded.pop(id(delivery), None)) is not None:
                self._mark_survived(entry)
                self.attempt_log.remove(entry.name)
                self._waiting_lanes.discard(delivery.lane)

    def _mark_survived(self, entry: _TrackedDelivery) -> None:
        """Record that a delivery is no longer in flight, and has not crashed the process."""
        self._survivor_count += entry.has_crash_record
        entry.has_crash_record = False
        self._in_flight.pop(id(entry.delivery), None)
        self._progress.set()

    def record_released(self, deliveries: Iterable[Delivery]) -> None:
        """Forget deliveries that return to the server although this process lives. Their former records count again."""
        for delivery in deliveries:
            self._in_flight.pop(id(delivery), None)
            if (entry := self.recorded.pop(id(delivery), None)) is not None:
                self._undo_crash_record(entry)

    def remove_queued(self, matches: Callable[[RabbitDelivery], bool]) -> Sequence[RabbitDelivery]:
        """Remove and return the queued deliveries that match."""
        entries = [entry for entry in self.queue if matches(entry.delivery)]
        if entries:
            self.interrupt()
            self._remove(entries)
            self.unread = [entry for entry in self.unread if not matches(entry.delivery)]
        removed = [entry.delivery for entry in entries]
        self.record_released(removed)
        return removed

    def interrupt(self) -> None:
        """Let a waiting `take` return nothing. Suspects that were delivered stay alone."""
        self._interrupt_count += 1
        self._progress.set()

    def forget_all(self) -> None:
        """Forget all deliveries, because their channel or position is gone."""
        self._isolator.end()
        self.interrupt()
        self.queue.clear()
        self.unread.clear()
        self._waiting_lanes.clear()
        self.record_released([entry.delivery for entry in self.recorded.values()])

    async def close(self) -> None:
        """Forget all deliveries, and store their records for the next process."""
        await self._isolator.close()
        self.forget_all()
        await self.attempt_log.close()
