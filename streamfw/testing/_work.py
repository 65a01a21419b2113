"""Finds out whether an app has work left, and waits until it has none.

Theory of operation
    A pump is at rest if all its messages wait for a retry, or behind one. An app is *settled* if its pumps are at rest,
    nothing is being published, and no broker has a message for its subscribers. The memory broker can be asked. For
    other brokers, `Expected` derives it from published messages and their outcomes.

    `until_settled` waits for that in real time. `until_quiet` is for a standing clock. It waits until nothing more can
    happen without time passing: the app is settled, or every running handler sleeps. A handler that waits for anything
    else gets `GRACE` naps of real time, once. They are naps and not seconds, so that a suspended process does not use
    them up.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from streamfw.broker import Delivery
from streamfw.brokerkit.own_tables.options import QueueTable
from streamfw.engine.runtime.pump import Pump
from streamfw.engine.runtime.working.batch_workers import BatchWorkerPool
from streamfw.engine.runtime.working.workers import Slot, WorkerPool
from streamfw.errors import StreamError
from streamfw.message import Message, Outgoing
from streamfw.outcome import DeadLetter, Outcome, Retry

from ._clock import VirtualClock, real_time
from ._records import Outbox, Sent, Watched, deliveries_of
from ._routes import Routes

CALM = 10  # turns of the loop without work, for tasks that handlers have started
EAGER = 200  # turns before a short real pause
NAP = 0.0005  # seconds
GRACE = 200  # naps: a tenth of a second or more
CALLS = 100  # calls in the thread of a blocking test that always fit into a timeout
OURS = str(Path(__file__).parents[1])
ASYNCIO = str(Path(asyncio.__file__).parent)


class NotSettled(StreamError):
    """The app still had work after the timeout. The message lists it."""


class Expected:
    """The messages that subscribers should still get, for brokers that cannot be asked: each published message, from
    its due time until it has ended. A service's own tables are asked, because their rows may have other ids."""

    def __init__(self, watched: Sequence[Watched]) -> None:
        self._watched = watched
        self._numbers = dict[int, int]()
        self._due: dict[tuple[int, str], list[float]] = defaultdict(list)
        self._routes: dict[str, Routes] = defaultdict(Routes)

    def add(self, new: Watched, earlier: Sequence[Sent]) -> None:
        """Include a subscriber. It also gets the `earlier` messages that no former subscription has finished."""
        built = new.built
        number = self._watched.index(new)
        self._numbers[id(built.subscription)] = number
        self._routes[built.broker].add(built.subscription)
        former = [one for one in self._watched if one.built.subscription.name == built.subscription.name]
        had = {entry.message.message_id for one in former for entry in one.entries if entry.outcome is not None}
        for broker, message in earlier:
            if (broker, message.name) == (built.broker, built.subscription.name) and message.message_id not in had:
                self._due[number, message.message_id].append(time.monotonic() + message.delay)

    def sending(self, broker: str, message: Outgoing) -> None:
        self._expect(broker, message.name, message, message.delay)

    def refused(self, broker: str, message: Outgoing) -> None:
        for number in self._subscribers(broker, message.name, message):
            if dues := self._due[number, message.message_id]:
                dues.pop()

    def committed(self, broker: str, message: Outgoing, at: float, had: Callable[[Watched], bool]) -> None:
        """Expect a message that was published at `at`, of the subscribers that have not `had` it since."""
        for number in self._subscribers(broker, message.name, message):
            if not had(self._watched[number]):
                self._due[number, message.message_id].append(at + message.delay)

    def _subscribers(self, broker: str, name: str, message: Message | Outgoing) -> list[int]:
        reached = self._routes[broker].reached(name, message.key, message.headers)
        return [self._numbers[id(one)] for one in reached if not isinstance(one.source, QueueTable)]

    def _expect(self, broker: str, name: str, message: Message | Outgoing, delay: float) -> None:
        for number in self._subscribers(broker, name, message):
            self._due[number, message.message_id].append(time.monotonic() + delay)

    def ended(self, one: Watched, message: Message, outcome: Outcome) -> None:
        dues = self._due[self._watched.index(one), message.message_id]
        if dues:
            dues.remove(min(dues))
        source = one.built.subscription.source
        stays = isinstance(source, QueueTable) and (source.dead or source.on_dead)
        is_letter = isinstance(outcome, DeadLetter) or one.built.subscription.letters_of is not None
        if isinstance(outcome, Retry):
            dues.append(time.monotonic() + (outcome.after or 0.0))
        elif is_letter and one.built.capabilities.dead_letter and not stays:
            self._expect(one.built.broker, one.built.subscription.dead_letter or "", message, 0.0)

    def later(self) -> set[tuple[Watched, str]]:
        """Return the subscribers and ids of the messages whose time has not come."""
        now = time.monotonic()
        return {(self._watched[n], one) for (n, one), dues in self._due.items() if any(due > now for due in dues)}

    def missing(self) -> list[str]:
        """Describe the due messages that no worker has."""
        now = time.monotonic()
        return [
            f"{self._watched[number].where} has not had message {message_id}, which is due"
            for (number, message_id), dues in self._due.items()
            if any(due <= now for due in dues) and message_id not in self._in_hand(number)
            if not self._watched[number].built.has_left
        ]

    def _in_hand(self, number: int) -> set[str]:
        slots: Iterable[Slot] = self._watched[number].pump.worker_pool.slots
        return {delivery.message_id for slot in slots for delivery in deliveries_of(slot.message) or slot.holds}


class Work:
    """The work of one app. `ready` describes the messages that its brokers have for it. `check` raises if the app
    failed. `next_rest`: see `ThreadOfTest`."""

    def __init__(
        self,
        watched: Sequence[Watched],
        outbox: Outbox,
        ready: Callable[[], Iterable[str]],
        check: Callable[[], None],
        clock: VirtualClock | None,
    ) -> None:
        self._watched = watched
        self._outbox = outbox
        self._ready = ready
        self._check = check
        self._clock = clock
        self._graced: object = None
        self.next_rest: Callable[[], Awaitable[bool]] | None = None
        self._excused = 0.0

    # -- waiting

    def now(self) -> float:
        """Return the seconds for deadlines: real time, without most of each long call in the test's thread."""
        return real_time() - self._excused

    async def thread_has_worked(self, timeout: float) -> bool:
        """Wait for one call in the test's thread, which may stop at a breakpoint. Return whether there was one."""
        began = real_time()
        if self.next_rest is None or not await self.next_rest():
            return False
        self._excused += max(0.0, real_time() - began - timeout / CALLS)
        return True

    async def until_settled(self, seconds: float) -> None:
        """Wait in real time. Raises `NotSettled` after `seconds`."""
        deadline = self.now() + seconds
        calm = 0
        turns = 0
        while calm < CALM:
            self._check()
            if self.settled():
                calm += 1
                await asyncio.sleep(0)
                continue
            calm = 0
            turns = turns + 1
            if self.now() > deadline:
                raise self.not_settled(f"not settled within {seconds:g} s")
            if await self.thread_has_worked(seconds):
                turns = 0
            self._hurry_batches()
            await asyncio.sleep(0 if turns < EAGER else NAP)

    async def until_quiet(self, deadline: float, timeout: float, what: str) -> None:
        """Wait on a standing clock. Raises `NotSettled` at `deadline` (of `now`)."""
        seen: object = None
        calm = 0
        still = 0
        while calm < CALM:
            self._check()
            if self.settled():
                calm += 1
            else:
                calm = 0
                still = still + 1
                signature = self._signature()
                if await self.thread_has_worked(timeout) or signature != seen:
                    seen = signature
                    still = 0
                if still > CALM:
                    if signature == self._graced or self._all_sleep():
                        return
                    if still > CALM + GRACE:
                        self._graced = signature
                        return
                    _nap()  # timers stand still, so the loop cannot wait for one
                if self.now() > deadline:
                    raise self.not_settled(what)
            await asyncio.sleep(0)

    def _hurry_batches(self) -> None:
        """Start incomplete batches if nothing else is left, because no more messages will come."""
        pools = [one.pump.worker_pool for one in self._watched if isinstance(one.pump.worker_pool, BatchWorkerPool)]
        if any(_lingering(pool) for pool in pools) and self._only(_lingering):
            for pool in pools:
                if _lingering(pool):
                    pool.hurry()

    # -- looking

    def settled(self) -> bool:
        """Return whether nothing is in work, ready, or being published."""
        return not self._outbox.under_way and all(_at_hand(one.pump) == 0 for one in self._watched) and not self.ready()

    def ready(self) -> list[str]:
        return list(self._ready())

    def _only(self, at_hand: Callable[[WorkerPool], int]) -> bool:
        """Return whether `at_hand` of each worker pool, and the messages behind them, are all that is in work."""
        if self._outbox.under_way or self.ready():
            return False
        return all(_at_hand(pump) == at_hand(pump.worker_pool) + _behind(pump) for pump in self._pumps())

    def _all_sleep(self) -> bool:
        """Return whether every running handler waits for a timer of the loop."""
        assert self._clock is not None
        sleepers = self._clock.sleepers()

        def asleep(pool: WorkerPool) -> int:
            sleeping = [s for s in pool.slots if s.message is not None and id(_waits_for(s)) in sleepers]
            return _lingering(pool) + sum(len(deliveries_of(slot.message)) for slot in sleeping)

        return self._only(asleep)

    def _signature(self) -> object:
        """A value that changes when something happens."""
        busy = [(slot, _waits_for(slot)) for pump in self._pumps() for slot in pump.worker_pool.slots if slot.busy]
        counts = [(pump.in_flight, pump.lanes.held, len(pump.worker_pool.ready)) for pump in self._pumps()]
        entries = sum(len(one.entries) for one in self._watched)
        return busy, counts, entries, self._outbox.under_way, len(self._outbox.messages), self.ready()

    def _pumps(self) -> Iterator[Pump]:
        for one in self._watched:
            yield one.pump

    # -- telling

    def not_settled(self, what: str) -> NotSettled:
        lines = list(self._describe()) or ["nothing that is known; a task of the test's own keeps it busy?"]
        return NotSettled("".join([what, ":", *(f"\n  {line}" for line in lines)]))

    def _describe(self) -> Iterator[str]:
        if self._outbox.under_way:
            yield f"{self._outbox.under_way} publishes wait for their broker"
        sleepers = self._clock.sleepers() if self._clock is not None else set[int]()
        for one in self._watched:
            pump: Pump = one.pump
            at_work = 0
            for slot in pump.worker_pool.slots:
                deliveries = deliveries_of(slot.message) or slot.holds
                at_work += len(deliveries)
                if deliveries:
                    yield self._describe_slot(one, slot, deliveries, sleepers)
            rest = _at_hand(pump) - at_work
            if rest > 0:
                yield f"{one.where} has {rest} more messages at hand, to begin or to settle"
        yield from self.ready()

    def _describe_slot(
        self, one: Watched, slot: Slot, deliveries: Sequence[Message | Delivery], sleepers: set[int]
    ) -> str:
        ids = ", ".join(f"{delivery.message_id} (attempt {delivery.attempt})" for delivery in deliveries[:3])
        more = f" and {len(deliveries) - 3} more" if len(deliveries) > 3 else ""
        if slot.message is None:
            return f"{one.where} waits for a fuller batch than message {ids}{more}"
        asleep = id(_waits_for(slot)) in sleepers
        advance = "await tb.advance" if self.next_rest is None else "tb.advance"
        limiter = one.pump.plan.limiter
        if slot.started == math.inf and limiter is not None and limiter.in_line:
            remedy = f"if a rate is used up, `{advance}(seconds)` lets time pass"
            return f"{one.where} has not begun message {ids}{more}, which waits for its Limit ({remedy})"
        hint = f" (asleep: `{advance}(seconds)` lets time pass)" if asleep else ""
        return f"{one.where} runs with message {ids}{more}{_place(slot.task)}{hint}"


def _nap() -> None:
    time.sleep(NAP)


def _at_hand(pump: Pump) -> int:
    """Return the number of fetched messages that are neither settled nor waiting for a retry."""
    return 0 if pump.state == "stopped" and pump.worker_pool.stopping else pump.in_flight - pump.lanes.held


def _behind(pump: Pump) -> int:
    """Return the number of messages parked behind running ones."""
    lanes = pump.lanes
    return sum(len(parked) for lane, parked in lanes.table.items() if parked and lane not in lanes.waiting)


def _lingering(pool: WorkerPool) -> int:
    """Return the number of messages in incomplete batches."""
    if not isinstance(pool, BatchWorkerPool):
        return 0
    return sum(len(slot.holds) for slot in pool.slots if slot.message is None)


def _waits_for(slot: Slot) -> object:
    """Return the future that a worker waits for, also through awaited tasks."""
    future: object = slot.task
    while (inner := getattr(future, "_fut_waiter", None)) is not None:
        future = inner
    return future


def _place(task: asyncio.Task[Any]) -> str:
    """Return the innermost line of the handler outside of streamfw and asyncio."""
    place = ""
    awaited: Any = task.get_coro()
    while awaited is not None:
        frame = getattr(awaited, "cr_frame", None) or getattr(awaited, "gi_frame", None)
        if frame is not None and not frame.f_code.co_filename.startswith((OURS, ASYNCIO)):
            place = f", at {frame.f_code.co_filename}:{frame.f_lineno} in {frame.f_code.co_name}"
        awaited = getattr(awaited, "cr_await", None) or getattr(awaited, "gi_yieldfrom", None)
    return place
