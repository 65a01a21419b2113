"""Continues messages that an earlier process had: their pauses, their attempts, and the search for one that kills.

Theory of operation
    RabbitMQ only tells that a message was delivered before. It counts a drain like a crash, and a waiting message like
    a running one. So the evidence is in the `Notebook`. A message that comes for the first time has no note, until it
    waits for a retry in the process. Therefore the first crash counts for no message.

    A *returned* message gets a note before it is delivered. The note describes the state after a crash, and is taken
    back when the message is settled, waits for a retry, or leaves in good order. So a note that the next process finds
    is true, and the rules of `streamfw.brokerkit.leases.suspects` apply to it.

    At first, only messages are delivered that can begin at once. A killer is among these, because the messages before
    it were acknowledged. The number grows with the messages that have survived, so a backlog needs few writes. A crash
    uses no attempt of such a larger group, and only makes the next process deliver its messages with care.

    A message that cannot begin, because its pause lasts or its key waits, is delivered without a write.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import time
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Hashable, Iterable, Sequence
from contextlib import suppress
from typing import Final

from streamfw.broker import Delivery, Subscription
from streamfw.brokerkit import Signal, ended
from streamfw.brokerkit.leases.suspects import (
    ALONE,
    PATIENCE,
    SURVIVED,
    IsolatedSuspects,
    is_condemned,
    is_suspect,
    mark,
    names,
    together,
)
from streamfw.outcome import DeadLetter

from .delivery import RabbitDelivery, returns_of
from .notebook import Note, Notebook

__all__ = ["Recovery", "name_of"]

log = logging.getLogger("streamfw.rabbit")

_LOOK: Final = 0.05  # seconds without a settlement until delivered messages may be waiting for a limit
_BURIAL: Final = 5.0  # seconds that other messages wait for a dead letter
_WARY: Final = 100  # messages behind a suspect that are handled alone, if the delivery limit is near
_FOR_EVER: Final = 1e9


class _Case:
    """A delivery and what is known about it. `ahead`: its note describes the state after a crash."""

    __slots__ = ("ahead", "delivery", "name", "note", "returned")

    def __init__(self, delivery: RabbitDelivery, returned: bool) -> None:
        self.delivery, self.returned = delivery, returned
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


def _storable(text: str, size: int) -> str:
    return text[:size].encode(errors="backslashreplace")[:size].decode(errors="ignore")


class Recovery:
    """Decides when the returned messages of one source are delivered. Others wait behind them, in `queue`.

    - `worn`: from this ``x-delivery-count`` on, the server's delivery limit is near. None: there is no limit.
    - `exclusive`: one process at a time has the messages.
    - `commit`: makes the source's settlements durable. `resume`: lets the held pump go on, if the source allows it.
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
        resume: Callable[[], None],
    ) -> None:
        self._subscription, self.notebook = subscription, notebook
        self._worn, self._exclusive, self._commit, self._resume = worn, exclusive, commit, resume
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
        self._apart: asyncio.Task[None] | None = None
        self._cleared: list[_Case] = []  # suspects that may be delivered now
        self._delivered = asyncio.Event()

    # -- arriving

    def add(self, deliveries: Iterable[RabbitDelivery], is_returned: Callable[[RabbitDelivery], bool]) -> None:
        """Queue deliveries. Call `read` while there are `unread` ones, and `take` while there is a `queue`."""
        if not self.queue and time.monotonic() > self._last_step + 1.0:
            self._survived, self._crashes_seen = 0, False
        cases = [_Case(delivery, is_returned(delivery)) for delivery in deliveries]
        self.queue += cases
        self.unread += [case for case in cases if case.returned]

    async def read(self) -> dict[str, Note]:
        """Apply the notes of the unread deliveries, and return the other notes."""
        changes = self._changes
        notes = await self.notebook.read()
        if changes != self._changes:
            return notes
        cases, self.unread = self.unread, []
        for case in self.noted.values():  # of two equal messages, the first has the note
            notes.pop(case.name, None)
        for case in cases:
            delivery, note = case.delivery, notes.pop(case.name, None)
            # Without an id, the note may be that of an equal message which runs in another process.
            if note is not None and (
                delivery.message_id or self._exclusive or returns_of(delivery.raw) > note.returned
            ):
                case.note, self.noted[id(delivery)] = note, case
                delivery.attempt = max(delivery.attempt, note.count)
                delivery.last_error = note.error
                self._crashes_seen |= note.recovered > 1
        return notes

    # -- delivering

    async def take(self, limit: int) -> list[RabbitDelivery]:
        """Return the next deliveries, or none after a short wait."""
        pump = self._subscription.pump
        self._last_step = time.monotonic()
        if self._cleared:
            suspects, self._cleared = self._cleared, []
            self._delivered.set()
            return self._deliver(suspects)
        if self._apart is not None or pump.solo.holds(pump):
            await self._progress.wait_for(_LOOK)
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
            self._delivered.clear()
            self._apart = asyncio.create_task(self._handle_apart(chosen), name="streamfw suspect")
            self._apart.add_done_callback(self._together_again)
        else:
            changes = self._changes
            for case in chosen:
                # The uncounted first crash is a reason for suspicion too.
                self._note_ahead(case, 2 if stride == 1 or case.recovered else 1)
            await self.notebook.store()
            if changes == self._changes:
                return self._deliver(chosen)
        return []

    def _deliver(self, cases: list[_Case]) -> list[RabbitDelivery]:
        self._remove(cases)
        for case in cases:
            if case.ahead:
                self._out[id(case.delivery)] = case
            elif case.note is not None:
                self._subscription.pump.postpone(case.delivery, case.note.pause_left())
        return [case.delivery for case in cases]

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
            lane, suspect = case.delivery.lane, self._is_suspect(case)
            share = self._size * (1 if case.recovered or suspect else stride)
            if lane is not None and (lane in skipped or lanes[lane] >= share or (suspect and lane in in_work)):
                skipped.add(lane)
                continue
            if chosen and suspect != self._is_suspect(chosen[0]):
                break
            limit = min(limit, self._together(case) if suspect else self._subscription.workers * share - busy)
            if len(chosen) >= limit:
                break
            lanes[lane] += 1
            chosen.append(case)
        return chosen

    def _forget_stalled(self) -> None:
        """Stop counting delivered messages that do not begin although a worker is free. They wait for a limit."""
        running = self._subscription.pump.at_work()
        if len(running) < self._subscription.workers:
            active = {id(one) if one.lane is None else one.lane for one in running}
            for key, case in list(self._out.items()):
                lane = case.delivery.lane
                if (key if lane is None else lane) not in active:
                    del self._out[key]
                    if lane is not None:
                        self._waiting_lanes.add(lane)

    def _note_ahead(self, case: _Case, recovered: int) -> None:
        """Put the note that is true if the process dies. With `recovered` of 1, it uses no attempt."""
        delivery = case.delivery
        case.ahead, self.noted[id(delivery)] = True, case
        attempt = delivery.attempt + (recovered > 1)
        self.notebook.put(case.name, Note(attempt, recovered, returned=returns_of(delivery.raw)))

    # -- suspects

    def _is_worn(self, case: _Case) -> bool:
        return self._worn is not None and returns_of(case.delivery.raw) >= self._worn

    def _is_suspect(self, case: _Case) -> bool:
        # Each crash brings all messages of the process nearer to the server's limit, so then none may be wasted.
        if self._crashes_seen and self._survived < _WARY and self._is_worn(case):
            return True
        return is_suspect(case.recovered, case.delivery.attempt, None)  # the first recovery has used no attempt

    def _together(self, case: _Case) -> int:
        if self._is_worn(case):
            return 1
        # Large batches shrink faster than by halves, because the delivery limit allows only a few crashes.
        return max(together(case.recovered, self._subscription.workers), self._capacity >> 3 * (case.recovered - 1))

    def _is_condemned(self, case: _Case) -> bool:
        attempts = 0 if self._is_worn(case) else self._subscription.attempts
        return is_condemned(case.recovered, case.delivery.attempt, attempts)

    async def _bury(self, case: _Case) -> None:
        """Make the dead letter, and acknowledge its original before another crash could repeat it."""
        delivery, attempts = case.delivery, self._subscription.attempts
        why = "its queue's delivery limit is near, which would end other messages too"
        if attempts is not None and delivery.attempt > attempts:
            why = f"its {attempts} attempts are used up"
        outcome = DeadLetter(f"its process died while it was handled alone, and {why}")
        outcome.error_type = "ProcessDied"
        delivery.attempt -= 1
        self._remove([case])
        self._subscription.pump.end_unhandled(delivery, outcome)
        end, changes = time.monotonic() + _BURIAL, self._changes
        while id(delivery) in self.noted and changes == self._changes and time.monotonic() < end:
            await self._progress.wait_for(_LOOK)
        await self._commit()

    async def _handle_apart(self, suspects: list[_Case]) -> None:
        """Stop all handlers of the process, let `take` deliver the suspects, and run only these."""
        pump, first = self._subscription.pump, suspects[0]
        recovered = max(1, *(case.recovered for case in suspects))
        isolated = None
        pump.hold()
        try:
            quiet = await pump.quiesce(PATIENCE)
            others_quiet = await pump.solo.enter(pump, PATIENCE if quiet else 0.0)
            isolated = IsolatedSuspects(pump.solo, (), recovered)
            alone = quiet and others_quiet and len(suspects) == 1
            for case in suspects:
                self._note_ahead(case, (mark(recovered, ALONE) if alone else recovered) + 1)
            await self.notebook.store()
            text = "messages %s of %r may have killed their process: they are handled apart from all others"
            log.warning(text, names([case.delivery.message_id for case in suspects]), self._subscription)
            self._cleared = suspects
            self._progress.set()
            await self._delivered.wait()
            to_its_end = alone and recovered >= SURVIVED
            over = not quiet or await self._run(suspects, isolated, None if to_its_end else PATIENCE)
            if alone and first.ahead and (over or not to_its_end):
                self._note_ahead(first, mark(recovered, SURVIVED) + 1)
            await self.notebook.store()  # the next crash is not theirs
        finally:
            if isolated is not None:
                isolated.end()

    def _together_again(self, task: asyncio.Task[None]) -> None:
        self._apart = None
        self._resume()
        self._progress.set()

    async def _run(self, suspects: list[_Case], isolated: IsolatedSuspects, seconds: float | None) -> bool:
        """Let the held pump handle the suspects. Return False if they need other handlers, or outlast `seconds`."""
        wanted = {id(case.delivery) for case in suspects}
        running = asyncio.create_task(self._subscription.pump.quiesce(_FOR_EVER, lambda one: id(one) in wanted))
        running.add_done_callback(lambda _: isolated.needs_others.set())
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await isolated.needs_others.wait()
            return running.done()
        finally:
            running.cancel()
            await asyncio.wait({running})  # it holds the pump when it ends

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
            case = self.noted.pop(id(delivery), None)
            if case is not None and case.ahead:
                case.ahead = False
                self.notebook.put(case.name, Note(0) if case.note is None else Note(case.note.count, case.recovered))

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
        self._cleared = []
        self._progress.set()
        if self._apart is not None and not self._delivered.is_set():
            self._apart.cancel()

    def drop(self) -> None:
        """Forget all deliveries, because their channel or position is gone."""
        self._delivered.clear()
        self.interrupt()
        self.queue.clear()
        self.unread.clear()
        self._waiting_lanes.clear()
        self.given_back([case.delivery for case in self.noted.values()])

    async def close(self) -> None:
        """Forget all deliveries, and store their notes for the next process."""
        self.drop()
        await self.notebook.close()
        if self._apart is not None:
            await ended((self._apart,))
