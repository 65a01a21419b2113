"""Finds the state of a running subscriber. `streamfw.observe.diagnosis` describes the states."""

from __future__ import annotations

import math
from collections.abc import Sequence

from msgspec.structs import replace

from streamfw.broker import Health
from streamfw.contracts.slot import Slot
from streamfw.engine.runtime.control import Control
from streamfw.engine.runtime.fetching.fetcher import Fetcher
from streamfw.engine.runtime.flow import Flow
from streamfw.engine.runtime.state.life import Life
from streamfw.engine.runtime.state.plan import Plan
from streamfw.engine.runtime.waiting.known_retries import MOST_RETRIES
from streamfw.observe.diagnosis import Diagnosis, State, gravest, of_retries
from streamfw.util.printable import one_line
from streamfw.util.quantities import age, counted

from .owners import owner_health
from .stall_evidence import Stall

SLOW = 1.0  # seconds after which a handler is worth naming
CROWDED = 5.0  # seconds without a fetch until messages that wait for a limit count as blocking the others


class Examiner:
    """Reads the parts of one pump and changes nothing, so any thread may use it."""

    def __init__(self, plan: Plan, life: Life, flow: Flow, fetcher: Fetcher, control: Control, stall: Stall) -> None:
        self._plan = plan
        self._life = life
        self._flow = flow
        self._fetcher = fetcher
        self._control = control
        self._evidence = stall
        self._pool = flow.worker_pool
        self._room = flow.room

    def diagnose(self) -> Diagnosis:
        """Return the state of the pump. The state is not `ok` if no message can make progress."""
        phase = self._life.phase
        error = self._life.error
        if phase != "live":
            return Diagnosis("stopped", f"{phase}: {error}" if error else phase, False)
        problem = self._trouble() or self._overdue() or self._crowded() or self._source_trouble()
        return self._with_streak(problem or self._isolation() or self._stall() or self._refused() or self._activity())

    def _with_streak(self, found: Diagnosis) -> Diagnosis:
        """Add that every message fails. The subscriber stays healthy, because all processes may fail alike."""
        reason = self._plan.streak and self._plan.streak.reason
        if not reason:
            return found
        if found.ok and found.state in ("idle", "working", "busy", "standby"):
            return Diagnosis("blocked", reason, failing=True, fails_all=True)
        if found.failing:
            reason = reason.rpartition("; ")[2]  # without a second error
        return replace(found, reason=f"{found.reason}; {reason}", fails_all=True)

    def _trouble(self) -> Diagnosis | None:
        for what, error in list(self._flow.troubles.items()):
            return _of_source(Health.of_error(error, f"{what}: {error}"))
        if self._plan.limiter is not None and (trouble := self._plan.limiter.trouble):
            return Diagnosis("away", trouble, False)
        return None

    def _source_trouble(self) -> Diagnosis | None:
        health = owner_health(self._life.source, self._life.source.health)
        return None if health.ok else _of_source(health)

    def _refused(self) -> Diagnosis | None:
        streak = self._plan.streak
        if streak is None or not streak.refusals.by_id:
            return None
        waiting = {retry.message_id for retry in self._flow.retries.waiting()}
        busy = [slot for slot in list(self._pool.slots) if slot.message is not None]
        running = {message_id: slot.started for slot in busy for message_id in slot.message_ids}
        return streak.refusals.diagnosis(waiting, running, self._flow.counters.acked)

    def _stall(self) -> Diagnosis | None:
        reason = self._evidence.reason
        return None if reason is None else Diagnosis("stalled", reason, False)

    def _overdue(self) -> Diagnosis | None:
        """Describe a handler that still runs after its timeout.

        The subscriber is unhealthy if a handler ignores its cancellation. A thread cannot be cancelled at all, so
        overdue threads make the subscriber unhealthy only when they occupy all workers. Those of a template count
        together.
        """
        late = [slot for slot in list(self._pool.slots) if _is_overdue(slot)]
        if not late:
            return None
        slot = max(late, key=lambda one: one.stubborn)
        seconds = self._plan.clock() - slot.started
        reason = f"a handler has run for {seconds:.0f} s and cannot be cancelled: message {slot.shown_ids(3)}"
        if (member := self._pool.member) is not None:
            late = [one for one in member.crew.slots() if _is_overdue(one)]
        found = Diagnosis("overdue", reason, not slot.stubborn and len(late) < self._plan.workers)
        return (self._source_trouble() or found) if found.ok else found

    def _crowded(self) -> Diagnosis | None:
        """Describe the waiting messages if they keep all others from being fetched."""
        lanes = self._flow.lanes
        if not (self._control.source_crowded or self._room.is_crowded) or (largest := lanes.largest_wait()) is None:
            return None
        # Report nothing for the first `CROWDED` seconds if room may become free without help. That is so if the
        # messages only wait for a limit, or if the source has `on_crowded` and so can store the retries.
        if self._fetcher.seconds_without_fetch() < CROWDED and (self._room.on_crowded is not None or not lanes.retries):
            return None
        first, count = largest
        of_key = "" if first.key is None else f"; key {first.key!r:.200} has {count} of them"
        named = f"see message {one_line(first.message_id)}"
        bound = f" ({self._control.source_crowded})" if self._control.source_crowded else ""
        facts = f"or behind one, so no others are fetched{bound}{of_key}"
        if not lanes.retries:
            advice = "raise the limit, or held= and max_bytes="
            return Diagnosis("limited", f"{lanes.held} messages wait for a limit {facts}: {advice}; {named}", False)
        advice = "mend the failure, set attempts=, or raise held= and max_bytes="
        cause = f"{first.last_error}; " if first.last_error else ""
        state: State = "retrying" if first.lane is None else "held"
        reason = f"{cause}{lanes.held} messages wait for a retry {facts}: {advice}; {named}"
        return Diagnosis(state, reason, False, failing=bool(cause))

    def _isolation(self) -> Diagnosis | None:
        """Describe the pump while a message that may have crashed the process runs alone.

        The subscriber stays healthy. Otherwise a probe might restart the process, and the message would be blamed.
        """
        solo = self._control.solo
        if solo.owner is None:
            return None
        if solo.holds(self._control):
            return Diagnosis("blocked", f"it begins no message for now: {solo.reason}")
        return Diagnosis("working", f"{solo.reason}; its other messages and the other subscribers wait", suspect=True)

    def _activity(self) -> Diagnosis:
        """Describe a pump without a problem of its own. The first state that applies is the most useful one."""
        workers = self._plan.workers
        busy = [slot for slot in list(self._pool.slots) if slot.message is not None]
        running = [slot for slot in busy if slot.started != math.inf]
        running.sort(key=lambda slot: slot.started)
        slowest = self._slowest(running)

        if found := self._failing_or_slow(running, slowest) or self._waiting_for_limit():
            return found
        if len(busy) == workers and self._pool.ready:
            return self._without_free_worker("")
        if len(busy) < workers and (found := self._waiting_for_lock()):
            return found
        if busy or self._room.in_flight:
            return Diagnosis("working", f"{len(busy)} of {workers} workers are busy{slowest}")
        if self._control.waits_for_share:
            reason = "this process has used its share of a limit, so new messages stay in the broker"
            return Diagnosis("limited", reason)
        return _of_source(self._life.source.health())

    def _slowest(self, running: Sequence[Slot]) -> str:
        """Return a clause that names the first of `running`, if its handler is slow."""
        if not running:
            return ""
        seconds = self._plan.clock() - running[0].started
        if seconds < SLOW:
            return ""
        return f"; a handler has run for {age(seconds)}: message {running[0].shown_ids(3)}"

    def _failing_or_slow(self, running: Sequence[Slot], slowest: str) -> Diagnosis | None:
        """Errors matter more than slow handlers, and those matter more than retries that a handler has asked for."""
        retries = self._flow.retries.waiting()
        waiting = of_retries(retries, more=len(retries) == MOST_RETRIES) if retries else None
        if again := self._running_again(running):
            return gravest([again, waiting] if waiting else [again])
        has_errors = any(retry.error for retry in retries)
        if len(running) == self._plan.workers and slowest and not has_errors:
            return self._without_free_worker(slowest)
        return waiting

    def _waiting_for_limit(self) -> Diagnosis | None:
        """Describe the fetched messages that a limit holds back."""
        if self._plan.limiter is None:
            return None
        if self._plan.limiter.waits_for_crew:
            return Diagnosis("busy", f"all workers of its template are busy ({self._plan.workers})")
        count = self._plan.limiter.in_line + self._flow.lanes.held
        if not count:
            return None
        reason = f"{counted(count, 'message')} waiting for a limit"
        largest = self._flow.lanes.largest_wait()
        if largest and largest[0].key is not None:
            reason += f", most of them of key {largest[0].key!r:.200}"
        return Diagnosis("limited", reason)

    def _waiting_for_lock(self) -> Diagnosis | None:
        """Describe the locks for which messages wait in the broker."""
        if self._plan.limiter is None or not (locks := self._plan.limiter.awaited):
            return None
        more = f", and for {len(locks) - 1:,} more" if len(locks) > 1 else ""
        return Diagnosis("limited", f"messages wait for the lock {min(locks)!r:.200}{more}")

    def _without_free_worker(self, longest: str) -> Diagnosis:
        """Describe a pump whose workers are all busy. If a limit caps their number, name the limit as the cause."""
        workers = self._plan.workers
        limiter = self._plan.limiter
        if limiter is not None and limiter.caps(workers):
            return Diagnosis("limited", f"the limit of this process ({workers}) is reached{longest}")
        return Diagnosis("busy", f"all workers are busy ({workers}){longest}")

    def _running_again(self, running: Sequence[Slot]) -> Diagnosis | None:
        """Describe the running message that has failed most often. More workers would not help that message."""
        again = [(slot, one) for slot in running for one in slot.messages if one.attempt > 1]
        for slot, message in sorted(again, key=lambda pair: -pair[1].attempt):
            if not (error := self._flow.retries.last_error(message)):
                continue
            seconds = max(0.0, self._plan.clock() - slot.started)
            facts = f"{error}; attempt {message.attempt} has run for {age(seconds)}"
            named = f"message {one_line(message.message_id)}"
            if message.lane is not None and message.key is not None and self._plan.retries_hold_key:
                return Diagnosis("held", f"{facts}, and key {message.key!r:.200} waits for it: {named}", failing=True)
            return Diagnosis("retrying", f"{facts}: {named}", failing=True)
        return None


def _is_overdue(slot: Slot) -> bool:
    return slot.stubborn or (slot.expired and slot.in_thread)


def _of_source(health: Health) -> Diagnosis:
    state = health.state or ("idle" if health.ok else "blocked")
    return Diagnosis(state, health.detail or "no message waits for this process", health.ok)
