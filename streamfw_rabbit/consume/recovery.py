"""Continues messages that an earlier process had: their pauses, their attempts, and the search for one that kills.

Theory of operation
    RabbitMQ only tells that a message was delivered before. It counts a drain like a crash, and a waiting message like
    a running one. So the evidence is in the `Notebook`. A message that comes for the first time has no note, until it
    waits for a retry in the process. Therefore the first crash counts for no message.

    A *returned* message gets a note before it is delivered. The note describes the state after a crash, and is taken
    back when the message is settled, waits for a retry, or leaves in good order. So a note that the next process finds
    is true, and the rules of `streamfw.brokerkit.suspects` apply to it. A return without a note is no evidence,
    because an orderly stop causes one too.

    At first, only messages are delivered that can begin at once. A killer is among these, because the messages before
    it were acknowledged. The number grows with the messages that have survived, so a backlog needs few writes. A crash
    uses no attempt of such a larger group, and only makes the next process deliver its messages with care.

    A message that cannot begin, because its pause lasts or its key waits, is delivered without a write.

    Each crash brings all messages of the process nearer to a quorum queue's delivery limit. Without an order, *worn*
    messages are published again, which resets their count. With an order they must keep their place. Then they run one
    by one, and the first death alone ends a killer, so that it costs the others only one return.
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

from .delivery import RabbitDelivery, returns_of
from .notebook import Note, Notebook

log = logging.getLogger("streamfw.rabbit")

_LOOK: Final = 0.05  # seconds without a settlement until delivered messages may be waiting for a limit
_WARY: Final = 100  # messages behind a suspect that are handled alone, if the delivery limit is near


class _Case:
    """A delivery and what is known about it. `ahead`: its note describes the state after a crash."""

    __slots__ = ("ahead", "delivery", "name", "note", "returned")

    def __init__(self, delivery: RabbitDelivery, returned: bool) -> None:
        self.delivery = delivery
        self.returned = returned
        self.name = name_of(delivery)
        self.note: Note | None = None
        self.ahead = False

    @property
    def recovered(self) -> int:
        return 0 if self.note is None else self.note.recovered


def name_of(delivery: RabbitDelivery) -> str:
    """Return the name of a message's note. Ids may be missing or repeated, so the content counts too."""
    identity = (delivery.message_id, delivery.key, float(delivery.timestamp), delivery.origin_headers())
    digest = hashlib.blake2b(ascii(identity).encode(), digest_size=10)
    digest.update(delivery.body)
    return digest.hexdigest()


def _deliveries(cases: Iterable[_Case]) -> list[RabbitDelivery]:
    return [case.delivery for case in cases]


def _storable(text: str, size: int) -> str:
    return text[:size].encode(errors="backslashreplace")[:size].decode(errors="ignore")


class Recovery:
    """Decides when the returned messages of one source are delivered. Others wait behind them, in `queue`.

    - `worn`: from this ``x-delivery-count`` on, the server's delivery limit is near. None: there is no limit.
    - `exclusive`: one process at a time has the messages.
    - `commit`: makes the source's settlements durable.
    - `renew`: publishes a copy of a message, and acknowledges the original. None: messages must keep their place.
    - `noted`: the cases that have a note, by the id of their delivery. Call `settled` while there are any.
    """

    def __init__(
        self,
        subscription: Subscription,
        notebook: Notebook,
        *,
        worn: int | None,
        exclusive: bool,
        commit: Callable[[], Awaitable[None]],
        renew: Callable[[RabbitDelivery], None] | None = None,
    ) -> None:
        self._subscription = subscription
        self.notebook = notebook
        self._worn = worn
        self._exclusive = exclusive
        self._commit = commit
        self._renew = renew
        self._size = subscription.batch or 1
        self._capacity = subscription.workers * self._size
        self.queue: deque[_Case] = deque()
        self.unread: list[_Case] = []
        self.noted: dict[int, _Case] = {}
        self._out: dict[int, _Case] = {}  # delivered with a note, and running or about to
        self._waiting_lanes: set[Hashable] = set()
        self._survived = 0
        self._last_step = 0.0
        self._crashes_seen = False
        self._changes = 0  # of the queue by others, while `take` waits
        self._progress = Signal()
        self._suspects: list[_Case] = []  # those of the latest isolation
        self._isolator = Isolator(subscription, self, log)

    # -- arriving

    def add(self, deliveries: Iterable[RabbitDelivery], is_returned: Callable[[RabbitDelivery], bool]) -> None:
        """Queue deliveries. Call `read` while there are `unread` ones, and `take` while there is a `queue`."""
        if not self.queue and time.monotonic() > self._last_step + 1.0:
            self._survived = 0
            self._crashes_seen = False
        cases = [_Case(delivery, is_returned(delivery)) for delivery in deliveries]
        self.queue += cases
        self.unread += [case for case in cases if case.returned]

    async def read(self) -> dict[str, Note]:
        """Apply the notes of the unread deliveries, and return the other notes."""
        changes = self._changes
        notes = await self.notebook.read()
        if changes != self._changes:
            return notes
        cases = self.unread
        self.unread = []
        for case in self.noted.values():  # of two equal messages, the first has the note
            notes.pop(case.name, None)
        for case in cases:
            delivery = case.delivery
            note = notes.pop(case.name, None)
            # Without an id, the note may be that of an equal message which runs in another process.
            if note is not None and (
                delivery.message_id or self._exclusive or returns_of(delivery.raw) > note.returned
            ):
                case.note = note
                self.noted[id(delivery)] = case
                delivery.attempt = max(delivery.attempt, note.count)
                delivery.last_error = note.error
                self._crashes_seen |= is_suspect(note.recovered)
        return notes

    # -- delivering

    async def take(self, limit: int) -> list[RabbitDelivery]:
        """Return the next deliveries, or none after a short wait."""
        pump = self._subscription.pump
        self._last_step = time.monotonic()
        if self._isolator.active or pump.solo.holds(pump):
            await self._progress.wait_for(_LOOK)
            return []
        if await self._renew_worn():
            return []
        if passing := self._needing_no_note(limit):
            return self._deliver(passing)
        stride = max(1, self._survived // self._capacity)
        chosen = self._choose(limit, stride)
        if not chosen:
            await self._progress.wait_for(_LOOK)
            if time.monotonic() >= self._last_step + _LOOK * 0.9:  # timers may be a little early
                self._forget_stalled()
        elif self._is_condemned(chosen[0]):
            await self._bury(chosen[0])
        elif self._is_suspect(chosen[0]):
            changes = self._changes
            recovered = max(case.recovered for case in chosen)
            self._suspects = chosen
            if await self._isolator.begin(_deliveries(chosen), recovered, lambda: changes != self._changes):
                return self._deliver(chosen)
        elif all(case.ahead for case in chosen):
            return self._deliver(chosen)
        elif workers := pump.reserve_workers(self._progress.set):
            del chosen[workers * self._size * stride :]
            if await self._announce(chosen, stride):
                return self._deliver(chosen)
        else:
            await self._progress.wait_for(_LOOK)
        return []

    async def _announce(self, chosen: list[_Case], stride: int) -> bool:
        """Store the notes of these cases, and of the rest of their stride. Return False if the queue has changed.

        A fetch may ask for one message only, because the pump's prefetch shrinks when writes are slow.
        """
        changes = self._changes
        rest = self._choose(len(self.queue), stride) if stride > 1 else []
        for case in [*chosen, *(case for case in rest if case.note is None)]:
            if not case.ahead:
                self._note_ahead(case, case.recovered + 1, counted=stride == 1 or case.recovered > 0)
        await self.notebook.store()
        return changes == self._changes

    def _deliver(self, cases: list[_Case]) -> list[RabbitDelivery]:
        self._remove(cases)
        for case in cases:
            if case.ahead:
                self._out[id(case.delivery)] = case
            elif case.note is not None:
                self._subscription.pump.postpone(case.delivery, case.note.pause_left())
        return _deliveries(cases)

    def _remove(self, cases: list[_Case]) -> None:
        gone = set(cases)
        self.queue = deque(case for case in self.queue if case not in gone)

    def _needing_no_note(self, limit: int) -> list[_Case]:
        """Return the first cases that cannot begin now, or any if no returned ones are left."""
        if not any(case.returned for case in self.queue):
            return list(self.queue)[:limit]
        found: list[_Case] = []
        skipped: set[Hashable] = set()
        for case in self.queue:
            lane = case.delivery.lane
            if lane is not None and lane in skipped:
                continue
            if case.note is not None and case.note.pause_left():
                self._hold_lane(lane)
            elif lane not in self._waiting_lanes:
                skipped.add(lane)
                continue
            found.append(case)
            if len(found) == limit:
                break
        return found

    def _hold_lane(self, lane: Hashable | None) -> None:
        if lane is not None and self._subscription.retries_hold_key:
            self._waiting_lanes.add(lane)

    def _choose(self, limit: int, stride: int) -> list[_Case]:
        """Return the first cases that may begin together: of free lanes, and all or none of them suspects."""
        busy = max(len(self._out), len(self._subscription.pump.at_work()))
        lanes = Counter(case.delivery.lane for case in self._out.values())
        in_work = set(lanes)
        skipped: set[Hashable] = set()
        chosen: list[_Case] = []
        for case in self.queue:
            lane = case.delivery.lane
            suspect = self._is_suspect(case)
            share = self._size * (1 if case.recovered or suspect else stride)
            if lane is not None and (lane in skipped or lanes[lane] >= share or (suspect and lane in in_work)):
                skipped.add(lane)
                continue
            if chosen and suspect != self._is_suspect(chosen[0]):
                break
            limit = min(limit, self._subscription.workers * share - busy)
            if suspect:
                limit = min(limit, self._together(case))
            if len(chosen) >= limit:
                break
            lanes[lane] += 1
            chosen.append(case)
        return chosen

    def _forget_stalled(self) -> None:
        """Stop counting delivered messages that do not begin although a worker is free. They wait for a limit."""
        running = self._subscription.pump.at_work()
        if len(running) < self._subscription.workers and not self._subscription.pump.template_is_occupied:
            active = {id(one) if one.lane is None else one.lane for one in running}
            for key, case in list(self._out.items()):
                lane = case.delivery.lane
                if (key if lane is None else lane) not in active:
                    del self._out[key]
                    if lane is not None:
                        self._waiting_lanes.add(lane)

    def _note_ahead(self, case: _Case, recovered: int, counted: bool = True) -> None:
        """Put the note that is true if the process dies. `counted`: the crash uses an attempt."""
        delivery = case.delivery
        case.ahead = True
        self.noted[id(delivery)] = case
        self.notebook.put(case.name, Note(delivery.attempt + counted, recovered, returned=returns_of(delivery.raw)))

    def _take_note_back(self, case: _Case) -> None:
        if case.ahead:
            case.ahead = False
            self.notebook.put(case.name, Note(0) if case.note is None else Note(case.note.count, case.recovered))

    # -- suspects

    def _is_worn(self, case: _Case) -> bool:
        if self._worn is None:
            return False
        returns = returns_of(case.delivery.raw)
        # Returns that a message has not caused itself may be those of other killers, and more of them may follow.
        foreign = returns - case.recovered % ALONE
        return returns >= self._worn or (self._renew is None and foreign >= self._worn // 2)

    async def _renew_worn(self) -> bool:
        """Publish worn messages again before the next crash, unless they have run alone. Return whether any were."""
        if self._renew is None or not self._crashes_seen:
            return False
        worn = [case for case in self.queue if case.recovered < ALONE and self._is_worn(case)]
        if not worn:
            return False
        self._remove(worn)
        for case in worn:
            self._renew(case.delivery)
        self.settled(_deliveries(worn))
        await self._commit()
        return True

    def _is_suspect(self, case: _Case) -> bool:
        return is_suspect(case.recovered) or (self._crashes_seen and self._survived < _WARY and self._is_worn(case))

    def _together(self, case: _Case) -> int:
        return 1 if self._is_worn(case) else together(case.recovered, self._capacity)

    def _is_condemned(self, case: _Case) -> bool:
        attempts = 0 if self._is_worn(case) else self._subscription.attempts
        return is_condemned(case.recovered, case.delivery.attempt, attempts)

    async def _bury(self, case: _Case) -> None:
        """Make the dead letter, and acknowledge its original before another crash could repeat it."""
        delivery = case.delivery
        attempts = self._subscription.attempts
        changes = self._changes
        why = ""
        if attempts is None or delivery.attempt <= attempts:
            why = "its queue's delivery limit is near, which would end other messages too"
        self._remove([case])

        def is_open() -> bool:
            return id(delivery) in self.noted and changes == self._changes

        await bury(self._subscription, delivery, is_open, lambda: self._progress.wait_for(_LOOK), why)
        await self._commit()

    async def rests(self, seconds: float, but: Sequence[RabbitDelivery] = ()) -> bool:
        """See `Evidence.rests`."""
        return await self._subscription.pump.quiesce(seconds)

    async def note_begin(self, suspects: Sequence[RabbitDelivery], alone: bool) -> bool:
        """See `Evidence.note_begin`."""
        changes = self._changes
        for case in self._suspects:
            self._note_ahead(case, (mark(case.recovered, ALONE) if alone else case.recovered) + 1)
        await self.notebook.store()
        if changes == self._changes:
            return True
        for case in self._suspects:
            self._take_note_back(case)
        return False

    async def note_end(self, suspects: Sequence[RabbitDelivery], survived: bool) -> None:
        """See `Evidence.note_end`."""
        first = self._suspects[0]
        if survived and first.ahead:
            self._note_ahead(first, mark(first.recovered, SURVIVED) + 1)
        await self.notebook.store()  # the next crash is not theirs
        self._progress.set()

    # -- leaving

    def retried(self, delivery: RabbitDelivery) -> None:
        """Store the attempt and the pause of a delivery that waits in the process. It has survived its handler."""
        case = self.noted.get(id(delivery)) or _Case(delivery, False)
        self._leave(case)
        self._hold_lane(delivery.lane)
        pause = self._subscription.pump.pause_left(delivery)
        case.note = Note(
            delivery.attempt,
            pause=pause,
            returned=returns_of(delivery.raw),
            error=_storable(delivery.last_error, 400),
            message_id=_storable(delivery.message_id, 255),
            key=None if delivery.key is None else _storable(delivery.key, 100),
        )
        self.noted[id(delivery)] = case
        self.notebook.put(case.name, case.note)

    def settled(self, deliveries: Iterable[Delivery]) -> None:
        """Remove the notes of settled deliveries."""
        for delivery in deliveries:
            if (case := self.noted.pop(id(delivery), None)) is not None:
                self._leave(case)
                self.notebook.remove(case.name)
                self._waiting_lanes.discard(delivery.lane)

    def _leave(self, case: _Case) -> None:
        self._survived += case.ahead
        case.ahead = False
        self._out.pop(id(case.delivery), None)
        self._progress.set()

    def given_back(self, deliveries: Iterable[Delivery]) -> None:
        """Forget deliveries that return to the server although this process lives. Their former notes count again."""
        for delivery in deliveries:
            self._out.pop(id(delivery), None)
            if (case := self.noted.pop(id(delivery), None)) is not None:
                self._take_note_back(case)

    def take_out(self, wanted: Callable[[RabbitDelivery], bool]) -> Sequence[RabbitDelivery]:
        """Remove and return the queued deliveries that match."""
        cases = [case for case in self.queue if wanted(case.delivery)]
        if cases:
            self.interrupt()
            self._remove(cases)
            self.unread = [case for case in self.unread if not wanted(case.delivery)]
        taken = [case.delivery for case in cases]
        self.given_back(taken)
        return taken

    def interrupt(self) -> None:
        """Let a waiting `take` return nothing. Suspects that were delivered stay alone."""
        self._changes += 1
        self._progress.set()

    def drop(self) -> None:
        """Forget all deliveries, because their channel or position is gone."""
        self._isolator.end()
        self.interrupt()
        self.queue.clear()
        self.unread.clear()
        self._waiting_lanes.clear()
        self.given_back([case.delivery for case in self.noted.values()])

    async def close(self) -> None:
        """Forget all deliveries, and store their notes for the next process."""
        await self._isolator.close()
        self.drop()
        await self.notebook.close()
