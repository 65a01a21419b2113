"""Finds the state of a running subscriber; see `streamfw.observe.diagnosis`. May be called from any thread."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING

import msgspec

from streamfw.broker import Delivery, Health
from streamfw.brokerkit import header_column
from streamfw.brokerkit.leases.rows import LeasedDelivery
from streamfw.contracts.administration import RetryingMessage
from streamfw.observe.diagnosis import Diagnosis, State, WaitingRetry, gravest, of_retries
from streamfw.util.printable import one_line
from streamfw.util.quantities import age, counted

if TYPE_CHECKING:
    from streamfw.contracts.slot import Slot

    from .pump import Pump

__all__ = ["KnownRetries", "diagnose"]

MOST_RETRIES = 1000
SLOW = 1.0  # seconds after which a handler is worth naming
CROWDED = 5.0  # seconds without a fetch until messages that wait for a limit count as blocking the others


class KnownRetries:
    """The latest retries that one pump knows, wherever they wait, until they are due or fetched again."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self.by_id: dict[str, WaitingRetry] = {}  # their `due` is by `clock`
        self._listed: set[str] = set()  # by the broker, the last time
        self._errors: dict[str, tuple[int, str]] = {}  # with the attempt that follows, and kept while it runs

    def add(self, delivery: Delivery, attempt: int, seconds: float, holds_key: bool) -> None:
        """Note that a delivery gets `attempt` in `seconds`."""
        self.by_id.pop(delivery.message_id, None)
        self.by_id[delivery.message_id] = WaitingRetry(
            message_id=delivery.message_id,
            key=delivery.key,
            attempt=attempt,
            error=delivery.last_error,
            due=self._clock() + seconds,
            holds_key=holds_key and delivery.key is not None,
        )
        if len(self.by_id) > MOST_RETRIES:
            del self.by_id[next(iter(self.by_id))]
        self._errors.pop(delivery.message_id, None)
        self._errors[delivery.message_id] = attempt, delivery.last_error
        if len(self._errors) > MOST_RETRIES:
            del self._errors[next(iter(self._errors))]

    def last_error(self, delivery: Delivery) -> str:
        """Return the error of the attempt before this one, if the broker or this process knows it."""
        if delivery.last_error:
            return delivery.last_error
        if isinstance(delivery, LeasedDelivery) and (stored := header_column.last_error(delivery.stored_headers)):
            return one_line(stored)
        attempt, error = self._errors.get(delivery.message_id, (0, ""))
        return error if attempt == delivery.attempt > 1 else ""

    def take_over(self, stored: Sequence[RetryingMessage], complete: bool, here: Iterable[Delivery]) -> None:
        """Add the retries that the broker lists, such as those of an earlier process. Forget those that it does not
        list, because an operator may have removed them, or another process may have taken them early.

        `complete`: the broker has no other retries. `here`: the deliveries that wait in this process.
        """
        expected = set(self.by_id) if complete else self._listed
        self._listed = {one.message_id for one in stored}
        for message_id in expected - self._listed - {one.message_id for one in here}:
            self.by_id.pop(message_id, None)
        for one in stored:
            known = self.by_id.get(one.message_id)
            if known is None or known.attempt < one.attempt:
                due = self._clock() + one.due - time.time()
                self.by_id[one.message_id] = msgspec.structs.replace(WaitingRetry.of(one), due=due)

    def forget(self, fetched: Sequence[Delivery]) -> None:
        """Forget the retries that are due, and those of deliveries that have come back, perhaps early."""
        for delivery in fetched:
            self.by_id.pop(delivery.message_id, None)
        now = self._clock()
        while self.by_id and self.by_id[oldest := next(iter(self.by_id))].due <= now:
            del self.by_id[oldest]

    def waiting(self) -> list[WaitingRetry]:
        """Return those that are not due yet."""
        now, today = self._clock(), time.time()
        waiting = [one for one in list(self.by_id.values()) if one.due > now]
        return [msgspec.structs.replace(one, due=today + one.due - now) for one in waiting]


def diagnose(pump: Pump) -> Diagnosis:
    """Return the state of a pump. It is not `ok` if nothing can move."""
    if pump.state != "live":
        return Diagnosis("stopped", f"{pump.state}: {pump.error}" if pump.error else pump.state, False)
    problem = _trouble(pump) or _overdue(pump) or _crowded(pump) or _source_trouble(pump)
    return problem or _isolation(pump) or _stall(pump) or _activity(pump)


def _trouble(pump: Pump) -> Diagnosis | None:
    for what, error in list(pump.troubles.items()):
        return _of_source(Health.of_error(error, f"{what}: {error}"))
    if pump.plan.limiter is not None and (trouble := pump.plan.limiter.trouble):
        return Diagnosis("away", trouble, False)
    return None


def _source_trouble(pump: Pump) -> Diagnosis | None:
    health = pump.source.health()
    return None if health.ok else _of_source(health)


def _of_source(health: Health) -> Diagnosis:
    state = health.state or ("idle" if health.ok else "blocked")
    return Diagnosis(state, health.detail or "no message waits for this process", health.ok)


def _stall(pump: Pump) -> Diagnosis | None:
    reason = pump.stall.reason
    return None if reason is None else Diagnosis("stalled", reason, False)


def _overdue(pump: Pump) -> Diagnosis | None:
    """A handler that ignores its cancellation fails health. Threads cannot be cancelled, and fail it when they have
    all workers."""
    late = [slot for slot in list(pump.worker_pool.slots) if slot.stubborn or (slot.expired and slot.in_thread)]
    if not late:
        return None
    slot = max(late, key=lambda one: one.stubborn)
    seconds = pump.plan.clock() - slot.started
    reason = f"a handler has run for {seconds:.0f} s and cannot be cancelled: message {slot.shown_ids(3)}"
    found = Diagnosis("overdue", reason, not slot.stubborn and len(late) < pump.plan.workers)
    return (_source_trouble(pump) or found) if found.ok else found


def _crowded(pump: Pump) -> Diagnosis | None:
    """Describe the waiting messages if they keep all others from being fetched."""
    lanes = pump.lanes
    if not (pump.source_crowded or pump.is_crowded) or (largest := lanes.largest_wait()) is None:
        return None
    # A limit ends its waits by itself, and a source with `on_crowded` makes room.
    if pump.seconds_without_fetch() < CROWDED and (pump.on_crowded is not None or not lanes.retries):
        return None
    first, count = largest
    of_key = "" if first.key is None else f"; key {first.key!r:.200} has {count} of them"
    named = f"see message {one_line(first.message_id)}"
    bound = f" ({pump.source_crowded})" if pump.source_crowded else ""
    facts = f"or behind one, so no others are fetched{bound}{of_key}"
    if not lanes.retries:
        advice = "raise the limit, or held= and max_bytes="
        return Diagnosis("limited", f"{lanes.held} messages wait for a limit {facts}: {advice}; {named}", False)
    advice = "mend the failure, set attempts=, or raise held= and max_bytes="
    cause = f"{first.last_error}; " if first.last_error else ""
    state: State = "retrying" if first.lane is None else "held"
    reason = f"{cause}{lanes.held} messages wait for a retry {facts}: {advice}; {named}"
    return Diagnosis(state, reason, False, failing=bool(cause))


def _isolation(pump: Pump) -> Diagnosis | None:
    """Health stays good, because a restart by a probe would be blamed on the suspect."""
    solo = pump.solo
    if solo.owner is None:
        return None
    if solo.holds(pump):
        return Diagnosis("blocked", f"it begins no message for now: {solo.reason}")
    return Diagnosis("working", f"{solo.reason}; its other messages and the other subscribers wait")


def _activity(pump: Pump) -> Diagnosis:
    pool, lanes, workers = pump.worker_pool, pump.lanes, pump.plan.workers
    slots = [slot for slot in list(pool.slots) if slot.message is not None]
    running = sorted([slot for slot in slots if slot.started != math.inf], key=lambda slot: slot.started)
    seconds = pump.plan.clock() - running[0].started if running else 0.0
    longest = f"; a handler has run for {age(seconds)}: message {running[0].shown_ids(3)}" if seconds >= SLOW else ""
    retries = pump.retries.waiting()
    failing = [of_retries(retries, more=len(retries) == MOST_RETRIES)] if retries else []
    if again := _running_again(pump, running):
        return gravest([again, *failing])
    if len(running) == workers and longest and not any(one.error for one in retries):
        return _without_free_worker(pump, longest)
    if failing:
        return failing[0]
    if pump.plan.limiter is not None and (in_line := pump.plan.limiter.in_line) + lanes.held:
        largest = lanes.largest_wait()
        key = f", most of them of key {largest[0].key!r:.200}" if largest and largest[0].key is not None else ""
        return Diagnosis("limited", f"{counted(in_line + lanes.held, 'message')} waiting for a limit{key}")
    if len(slots) == workers and pool.ready:
        return _without_free_worker(pump, "")
    if slots or pump.in_flight:
        return Diagnosis("working", f"{len(slots)} of {workers} workers are busy{longest}")
    if pump.waits_for_share:
        return Diagnosis("limited", "this process has used its share of a limit, so new messages stay in the broker")
    return _of_source(pump.source.health())


def _without_free_worker(pump: Pump, longest: str) -> Diagnosis:
    """The build starts no more workers than a limit lets run, so more workers would not help then."""
    workers, limiter = pump.plan.workers, pump.plan.limiter
    if limiter is not None and limiter.caps(workers):
        return Diagnosis("limited", f"the limit of this process ({workers}) is reached{longest}")
    return Diagnosis("busy", f"all workers are busy ({workers}){longest}")


def _running_again(pump: Pump, running: Sequence[Slot]) -> Diagnosis | None:
    """Describe the running message that has failed most often. More workers would not help it."""
    again = [(slot, one) for slot in running for one in slot.messages if one.attempt > 1]
    for slot, message in sorted(again, key=lambda pair: -pair[1].attempt):
        if not (error := pump.retries.last_error(message)):
            continue
        seconds = max(0.0, pump.plan.clock() - slot.started)
        facts = f"{error}; attempt {message.attempt} has run for {age(seconds)}"
        named = f"message {one_line(message.message_id)}"
        if message.lane is not None and message.key is not None and pump.plan.retries_hold_key:
            return Diagnosis("held", f"{facts}, and key {message.key!r:.200} waits for it: {named}", failing=True)
        return Diagnosis("retrying", f"{facts}: {named}", failing=True)
    return None
