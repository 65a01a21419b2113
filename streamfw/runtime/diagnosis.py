"""Finds the state of a running subscriber; see `streamfw.observe.diagnosis`. May be called from any thread."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import msgspec

from streamfw.administration import RetryingMessage
from streamfw.broker import Delivery
from streamfw.errors import BrokerError
from streamfw.observe.diagnosis import Diagnosis, State, WaitingRetry, of_retries
from streamfw.util.printable import one_line
from streamfw.util.quantities import age, counted

if TYPE_CHECKING:
    from .pump import Pump

__all__ = ["KnownRetries", "diagnose"]

MOST_RETRIES = 1000
SLOW = 1.0  # seconds after which a handler is worth naming
STALLED = 5.0  # seconds without a fetch until messages that wait for a limit count as blocking the others


class KnownRetries:
    """The latest retries that one pump knows, wherever they wait, until they are due or fetched again."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self.by_id: dict[str, WaitingRetry] = {}  # their `due` is by `clock`
        self._listed: set[str] = set()  # by the broker, the last time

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

    def take_over(self, stored: Sequence[RetryingMessage]) -> None:
        """Add the retries that the broker lists, such as those of an earlier process. Forget those that it lists no
        more, because another process may have taken them early."""
        listed, self._listed = self._listed, {one.message_id for one in stored}
        for message_id in listed - self._listed:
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
    return problem or _isolation(pump) or _activity(pump)


def _trouble(pump: Pump) -> Diagnosis | None:
    for what, error in list(pump.troubles.items()):
        away = isinstance(error, BrokerError) and error.transient
        return Diagnosis("away" if away else "blocked", f"{what}: {error}", False)
    if pump.plan.limiter is not None and (trouble := pump.plan.limiter.trouble):
        return Diagnosis("away", trouble, False)
    return None


def _source_trouble(pump: Pump) -> Diagnosis | None:
    health = pump.source.health()
    return None if health.ok else Diagnosis("blocked", health.detail, False)


def _overdue(pump: Pump) -> Diagnosis | None:
    """A handler that ignores its cancellation fails health. Threads cannot be cancelled, and fail it when they have
    all workers."""
    late = [slot for slot in list(pump.worker_pool.slots) if slot.stubborn or (slot.expired and slot.in_thread)]
    if not late:
        return None
    slot = max(late, key=lambda one: one.stubborn)
    seconds = pump.plan.clock() - slot.started
    reason = f"the handler of message {slot.shown_ids(3)} has run for {seconds:.0f} s and cannot be cancelled"
    found = Diagnosis("overdue", reason, not slot.stubborn and len(late) < pump.plan.workers)
    return (_source_trouble(pump) or found) if found.ok else found


def _crowded(pump: Pump) -> Diagnosis | None:
    """Describe the waiting messages if they keep all others from being fetched."""
    lanes = pump.lanes
    if not (pump.source_crowded or pump.is_crowded) or (largest := lanes.largest_wait()) is None:
        return None
    # A limit ends its waits by itself, and a source with `on_crowded` makes room.
    if pump.seconds_without_fetch() < STALLED and (pump.on_crowded is not None or not lanes.retries):
        return None
    first, count = largest
    named = f"message {one_line(first.message_id)}" if first.key is None else f"key {first.key!r:.200}"
    bound = f" ({pump.source_crowded})" if pump.source_crowded else ""
    facts = f"or behind one, so no others are fetched{bound}; {named} has {count} of them"
    if not lanes.retries:
        advice = "raise the limit, or held= and max_bytes="
        return Diagnosis("limited", f"{lanes.held} messages wait for a limit {facts}: {advice}", False)
    advice = "mend the failure, set attempts=, or raise held= and max_bytes="
    cause = f"; the last error of message {one_line(first.message_id)}: {first.last_error}" if first.last_error else ""
    state: State = "retrying" if first.lane is None else "held"
    return Diagnosis(state, f"{lanes.held} messages wait for a retry {facts}: {advice}{cause}", False)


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
    longest = f"; message {running[0].shown_ids(3)} has run for {age(seconds)}" if seconds >= SLOW else ""
    if len(running) == workers and longest:
        return Diagnosis("busy", f"all workers are busy ({workers}){longest}")
    if retries := pump.retries.waiting():
        return of_retries(retries, more=len(retries) == MOST_RETRIES)
    if pump.plan.limiter is not None and (in_line := pump.plan.limiter.in_line) + lanes.held:
        largest = lanes.largest_wait()
        key = f", most of them of key {largest[0].key!r:.200}" if largest and largest[0].key is not None else ""
        return Diagnosis("limited", f"{counted(in_line + lanes.held, 'message')} waiting for a limit{key}")
    if len(slots) == workers and pool.ready:
        return Diagnosis("busy", f"all workers are busy ({workers})")
    if slots or pump.in_flight:
        return Diagnosis("working", f"{len(slots)} of {workers} workers are busy{longest}")
    if pump.waits_for_share:
        return Diagnosis("limited", "this process has used its share of a limit, so new messages stay in the broker")
    return Diagnosis("idle", pump.source.health().detail or "no message waits")
