"""Carries each delivery from its outcome to its settlement, or to its next attempt in this process.

A worker passes an acknowledgement straight to the settler. Every other outcome comes here.
"""

from __future__ import annotations

import logging
import math
import random
from collections.abc import Callable, Sequence
from typing import Final

from streamfw.broker import Delivery, Settlement
from streamfw.brokerkit.signal import Signal
from streamfw.errors import SettleError
from streamfw.features.limits.limiter import Limiter
from streamfw.observe.logs import SubscriberLog
from streamfw.outcome import RELEASE, SETTLED, DeadLetter, Drop, NotBegun, NotYet, Outcome, Reject, Release, Retry

from .capacity.room import Room
from .settler import Settler
from .state.life import Life
from .state.plan import Counters, Plan
from .state.troubles import OPENING, Troubles
from .waiting.known_retries import KnownRetries
from .waiting.lanes import Lanes
from .working.batch_workers import BatchWorkerPool
from .working.shared_workers import SharedWorkerPool
from .working.turns import RetryLine
from .working.workers import PoolEvents, WorkerPool

PAUSE = (0.05, 0.5)  # range of seconds before a message without an outcome runs again
REST = (0.5, 1.5)  # range of seconds before the next transaction, after one could not be opened
KEPT: Final = 0.2  # seconds until a delivery that `keep_waiting` holds back is looked at again


def _pool_type(plan: Plan) -> type[WorkerPool]:
    if plan.batch is None:
        return WorkerPool
    return SharedWorkerPool if plan.sharing else BatchWorkerPool


class Flow:
    """Creates the lanes, the workers and the settler of a pump, and acts on what they report.

    `done` holds the settlements that the settler has not taken yet. `on_idle` is the source's `PumpControl.on_idle`.
    """

    def __init__(self, plan: Plan, life: Life, log: SubscriberLog) -> None:
        self._plan = plan
        self._life = life
        self._log = log
        self.counters = Counters()
        self.troubles = Troubles(log)
        self.retries = KnownRetries(plan.clock)
        self.done: list[Settlement] = []
        self.on_idle: Callable[[], object] | None = None
        self._to_settle = Signal()
        self._kept_waiting: dict[int, Delivery] = {}
        # A pause that is too long for the process goes to the source, even if it is below `retry_after`.
        self._short_pause = min(plan.capabilities.retry_after, plan.capabilities.longest_pause or math.inf)
        self._warned_pause = False
        self.lanes = Lanes(self._again, plan.clock)
        events = PoolEvents(
            not_acked=self.end_not_acked,
            forget=self.forget,
            idle_worker=self._worker_idle,
            failed=life.fail,
            warn=lambda text: log(logging.WARNING, "%s", text),
            goes_down=life.goes_down,
        )
        self.worker_pool = _pool_type(plan)(plan, self.lanes, events, self._to_settle, self.done)
        self.turns = RetryLine(self.worker_pool, self.lanes)
        self.settler = Settler(
            self.done,
            self._to_settle,
            settled=self._settled,
            errors=self._settle_errors,
            may_wait=self._may_wait,
            dead_letter=plan.dead_letter,
            trouble=self.troubles.note,
            clock=plan.clock,
            reachability=plan.reachability,
            most_stuck=plan.held,
            recorder=plan.recorder,
            on_stuck=lambda: self.room.wake_fetcher(),
            passes_on=plan.subscription.letters_of is not None,
            source_buries=plan.capabilities.dead_letter,
            ready=self.worker_pool.ready if plan.capabilities.settlement == "sent" else None,
        )
        self.room: Room = Room(
            plan, self.lanes, self.worker_pool, self.settler, self.turns, self.counters, self.troubles, log
        )

    # -- reports of the settler

    def _may_wait(self, count: int) -> bool:
        """Return whether the settler may delay `count` settlements to collect a larger group.

        It may if they are few and no worker lacks work.
        """
        pool = self.worker_pool
        return count * 4 < self.room.prefetch.size and bool(pool.ready or not pool.has_idle)

    def _settled(self, count: int, not_acked: int) -> None:
        self.counters.settled += count
        self.counters.acked += count - not_acked
        if count > not_acked and OPENING in self.troubles:
            self.troubles.note(OPENING, None)
        if "releasing lanes" in self.room.blocks and not self.settler.releasing:
            self.room.unblock("releasing lanes")
        self.room.leave(count)

    def _settle_errors(self, errors: Sequence[SettleError], acknowledgements: int) -> None:
        self.counters.lost += len(errors)
        self.counters.settled -= len(errors)
        self.counters.acked -= acknowledgements
        text = "%d settlements came too late, the first: %s"
        first = errors[0]
        self._log(logging.WARNING, text, len(errors), first, message=first.delivery, error=first)

    # -- reports of the workers

    def _worker_idle(self) -> None:
        """Tell the settler, the fetcher and the source that a worker is idle."""
        self.settler.hurry()
        self.room.wake_fetcher()
        if self.on_idle is not None:
            self.on_idle()
            self.on_idle = None

    def forget(self, delivery: Delivery) -> None:
        """Forget a delivery that no longer belongs to this process, without settling it."""
        self.counters.lost += 1
        self.room.leave(1)

    def end_not_acked(self, delivery: Delivery, outcome: Outcome) -> bool:
        """Settle a delivery whose outcome is not `ACK`, or keep it in this process for another attempt.

        Return True if the delivery stays here and keeps its lane, so that later messages of its key must wait.
        """
        server_rejects = isinstance(outcome, Reject) and self._leaves_to_server(delivery)
        if isinstance(outcome, Reject) and not server_rejects and self._plan.subscription.dead_letter is None:
            outcome = Drop(outcome.reason)
        if self._plan.recorder is not None:
            outcome = self._plan.recorder.note(delivery, outcome)
        if isinstance(outcome, Release):
            return self._unsettled(delivery, outcome)

        if OPENING in self.troubles:
            self.troubles.note(OPENING, None)
        if outcome is SETTLED:  # The handler's transaction has settled the delivery.
            self.counters.settled += 1
            self.counters.acked += 1
            self.room.leave(1)
        elif isinstance(outcome, Retry):
            return self._retry(delivery, outcome)
        elif isinstance(outcome, DeadLetter):
            self._dead_letter(delivery, outcome, server_rejects)
        elif isinstance(outcome, Drop):
            self.counters.dropped += 1
            self.counters.expired += outcome.expired
            self.settle(delivery, outcome)
        else:
            self.settle(delivery, outcome)
        return False

    def _dead_letter(self, delivery: Delivery, outcome: DeadLetter, server_rejects: bool) -> None:
        """Leave a dead letter to the broker if it can make one. Otherwise the settler publishes a copy."""
        if self._plan.subscription.letters_of is not None and not outcome.reason:  # it would look like a success
            outcome = DeadLetter("it gave no reason")
        self.counters.dead += 1
        self.counters.expired += outcome.expired
        if self._plan.capabilities.dead_letter or server_rejects:
            self.settle(delivery, outcome)
        else:
            self.settler.bury(delivery, outcome)

    def _retry(self, delivery: Delivery, outcome: Retry) -> bool:
        """Let a retry wait at its source, or else in this process. Return True if it stays here with its lane."""
        self.counters.retried += 1
        delivery.last_error = outcome.error
        pause = outcome.after or 0.0
        keeps_lane = self._plan.retries_hold_key
        waits_here = pause < self._short_pause or not self._source_can_retry(delivery)
        holds_key = waits_here and keeps_lane and delivery.lane is not None
        self.retries.add(delivery, delivery.attempt + outcome.counted, pause, holds_key)

        if waits_here and not self._is_delivered_anew(delivery):
            delivery.attempt += outcome.counted
            self._wait_for_retry(delivery, pause, keeps_lane)
            return keeps_lane
        if self._plan.capabilities.retry:
            self.settle(delivery, outcome)
        else:
            self.forget(delivery)
        return False

    def _is_delivered_anew(self, delivery: Delivery) -> bool:
        """A source that stores waiting deliveries delivers a lost one anew. The old one would only block that."""
        source_stores_waiting = self.room.on_crowded is not None
        return delivery.lost and source_stores_waiting

    def _wait_for_retry(self, delivery: Delivery, pause: float, keeps_lane: bool) -> None:
        """Keep a delivery in this process until its next attempt."""
        self.lanes.wait(delivery, self._not_too_long(pause), keeps_lane)
        self._life.source.note_attempt(delivery)
        if delivery.has_turn:
            self.turns.failed_again()
            self.room.wake_fetcher()
        delivery.has_turn = True

    def _leaves_to_server(self, delivery: Delivery) -> bool:
        """Return whether the server carries out a `Reject`. The letter of a job needs a header for its requeue, and
        the server knows nothing of ``on_dead_letter=``."""
        subscription = self._plan.subscription
        if subscription.dead_letter != subscription.listed_at or subscription.letters_of is not None:
            return False
        if self._plan.recorder is not None and self._plan.subscription.dead_letter is not None:
            return False
        return self._life.source.can_reject(delivery)

    def settle(self, delivery: Delivery, outcome: Outcome) -> None:
        """Give the settler an outcome that is not an acknowledgement."""
        self.done.append(Settlement(delivery, outcome))
        self.settler.not_acked += 1
        self._to_settle.set()

    def _not_too_long(self, pause: float) -> float:
        """Shorten a pause to the time for which the broker lets a delivery stay unsettled."""
        longest = self._plan.capabilities.longest_pause
        if longest is None or pause <= longest:
            return pause
        if not self._warned_pause:
            self._warned_pause = True
            text = "a retry after %g s comes after %g s: it waits in the process, for as long as the broker lets it"
            self._log(logging.WARNING, text, pause, longest)
        return longest

    def _source_can_retry(self, delivery: Delivery) -> bool:
        """Return whether a `Retry` may be settled. Later messages of its lane would pass the delivery then."""
        caps = self._plan.capabilities
        return caps.retry and (delivery.lane is None or caps.overtaking) and self._life.source.can_retry(delivery)

    def _waits_at_source(self, delivery: Delivery, limiter: Limiter) -> bool:
        """Return whether a delivery that a limit keeps from beginning goes back to its source."""
        # A long wait here would keep a whole claim open, if the delivery was claimed together with others.
        keeps_claim = self._plan.capabilities.settlement == "grouped" and limiter.waits_long(delivery)
        return (keeps_claim or limiter.must_wait_at_source(delivery)) and self._source_can_retry(delivery)

    def _unsettled(self, delivery: Delivery, outcome: Release) -> bool:
        """Keep a delivery whose attempt does not count. Return True if the delivery stays here with its lane.

        Either the delivery waits for a limit, or streamfw has cancelled its handler, or its transaction broke or could
        not be opened. The delivery runs again after a pause. During a drain, `Source.close` releases it instead.
        """
        pause = PAUSE
        if isinstance(outcome, NotYet):
            if delivery.lost:
                self.forget(delivery)
                return False
            limiter = self._plan.limiter
            if limiter is not None and limiter.are_claimed:
                self.counters.released += 1
                self.settle(delivery, RELEASE)
                return False
            if limiter is not None and self._waits_at_source(delivery, limiter):
                self.settle(delivery, Retry(limiter.send_away(delivery), counted=False))
                return False
            if not self._life.stopping:
                self.lanes.wait(delivery, outcome.after, retry=False)
            return True
        if isinstance(outcome, NotBegun):
            pause = REST
            self.troubles.note(OPENING, outcome.error)
            if not outcome.error.transient:
                self._life.fail(outcome.error)
        if delivery.lost:
            self.forget(delivery)
            return False
        self.counters.released += 1
        if not self._life.stopping:
            self.lanes.wait(delivery, random.uniform(*pause))
        return True

    # -- deliveries that wait in this process

    def pause_left(self, delivery: Delivery) -> float:
        """See `PumpControl.pause_left`."""
        return self.lanes.pause_left(delivery) or self.worker_pool.postponed.pause_left(delivery)

    def postpone(self, delivery: Delivery, seconds: float) -> None:
        """See `PumpControl.postpone`."""
        if seconds > 0:
            self.worker_pool.postpone(delivery, seconds)
            holds_key = delivery.lane is not None and self._plan.retries_hold_key
            self.retries.add(delivery, delivery.attempt, seconds, holds_key)

    def keep_retry(self, delivery: Delivery, seconds: float, attempt: int) -> bool:
        """See `PumpControl.keep_retry`. The delivery enters anew, because its settlement takes it out of the room."""
        if seconds > (self._plan.capabilities.longest_pause or math.inf):
            return False
        delivery.attempt = attempt
        self.room.enter(1)
        self._wait_for_retry(delivery, max(0.0, seconds), keeps_lane=False)
        return True

    def keep_waiting(self) -> None:
        """Let the deliveries that wait now go on waiting until `stop_keeping`, even when their pauses end."""
        self._kept_waiting = self.lanes.with_timers()

    def stop_keeping(self) -> None:
        """Undo `keep_waiting`."""
        self._kept_waiting = {}

    def _again(self, delivery: Delivery) -> None:
        """Give the workers a delivery whose pause has ended."""
        if self._life.stopping:
            return
        self.retries.forget([delivery])
        has_lane = self.lanes.has_lane(delivery)
        if id(delivery) in self._kept_waiting:
            self.lanes.wait(delivery, KEPT, has_lane, retry=False)
        elif delivery.has_turn:
            self.turns.join(delivery, self.lanes.reopen([delivery]) if has_lane else ())
        elif has_lane:
            self.worker_pool.give_back([delivery])
        else:
            self.worker_pool.front([delivery])
        self.room.wake_fetcher()
