"""Acts on the outcome of each delivery: has it settled at its source, or keeps it here for another attempt.

A *pump* is the loop of one subscriber. Its workers run the handlers, and its *settler* sends the outcomes to the
source. A worker passes an acknowledgement straight to the settler. Every other outcome comes to
`OutcomeDispatcher.dispatch`:

- `Retry`: the source delivers the message again later. If the source cannot do that, the delivery waits for a timer in
  this process.
- `DeadLetter`: the source moves the message. If the source cannot do that, the settler publishes a copy.
- `Release`: the attempt does not count. The delivery usually runs again here after a short delay.
- `Drop`: the settler has the source remove the message.
- `SETTLED`: the handler's transaction has already settled the message, so it is only counted.

A *lane* is the fetched deliveries of one key or partition, which run one after another. A delivery that waits here for
another attempt may keep its lane, so that the later deliveries wait too. A delivery is *lost* if this process's claim
on it has ended.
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

from .fetch_budget import FetchBudget
from .key_lanes import Lanes
from .known_retries import KnownRetries
from .pump_lifecycle import Lifecycle
from .pump_plan import PumpCounters, PumpPlan
from .retry_queue import RetryQueue
from .settler import Settler
from .troubles import STARTING_HANDLERS, Troubles
from .worker_pool import PoolCallbacks, WorkerPool
from .worker_pool_batches import BatchWorkerPool
from .worker_pool_shared_commit import SharedWorkerPool

RERUN_DELAY_RANGE = (0.05, 0.5)  # seconds before a message without an outcome runs again
NOT_BEGUN_DELAY_RANGE = (0.5, 1.5)  # seconds before the next transaction, after one could not be opened
FROZEN_RECHECK_SECONDS: Final = 0.2  # seconds until a delivery that `freeze_retries` holds back is checked again


def _pool_type(plan: PumpPlan) -> type[WorkerPool]:
    if plan.batch is None:
        return WorkerPool
    return SharedWorkerPool if plan.sharing else BatchWorkerPool


class OutcomeDispatcher:
    """Creates the central parts of a pump, and acts on what they report through their callbacks.

    The other parts of the pump reach them through these attributes:

    - `worker_pool`: runs the handlers.
    - `settler`: sends the settlements in `settle_queue` to the source.
    - `lanes`: keeps the order of each key, and has the timers of the deliveries that wait here.
    - `retry_queue`: lets due retries run before new messages.
    - `budget`: counts the deliveries in flight, and limits the fetches.
    - `counters`, `known_retries`, `troubles`: the statistics, the waiting retries and the current errors, for health
      and metrics.
    """

    def __init__(self, plan: PumpPlan, lifecycle: Lifecycle, log: SubscriberLog) -> None:
        self._plan = plan
        self._lifecycle = lifecycle
        self._log = log
        self.counters = PumpCounters()
        self.troubles = Troubles(log)
        self.known_retries = KnownRetries(plan.clock)
        self.settle_queue: list[Settlement] = []  # the settlements that the settler has not taken yet
        self.on_idle: Callable[[], object] | None = None  # the source's `PumpControl.on_idle`; called once
        self._settle_signal = Signal()  # wakes the settler
        self._frozen_retries: dict[int, Delivery] = {}  # by their `id`; see `freeze_retries`
        # A retry with a shorter delay than this waits in the process. The source asks for at least `retry_after`. But a
        # delivery may wait in the process only for `longest_pause`, so a longer delay goes to the source anyway.
        self._min_delay_at_source = min(plan.capabilities.retry_after, plan.capabilities.longest_pause or math.inf)
        self._has_warned_of_delay = False  # whether `_cap_delay` has logged its warning
        self.lanes = Lanes(self._requeue, plan.clock)
        events = PoolCallbacks(
            not_acked=self.dispatch,
            forget=self.forget_lost,
            idle_worker=self._on_worker_idle,
            failed=lifecycle.fail,
            warn=lambda text: log(logging.WARNING, "%s", text),
            is_loop_closing=lifecycle.is_loop_closing,
        )
        self.worker_pool = _pool_type(plan)(plan, self.lanes, events, self._settle_signal, self.settle_queue)
        self.retry_queue = RetryQueue(self.worker_pool, self.lanes)
        self.settler = Settler(
            self.settle_queue,
            self._settle_signal,
            on_settled=self._on_settled,
            on_errors=self._on_settle_errors,
            may_linger=self._may_delay_settling,
            dead_letter=plan.dead_letter,
            on_trouble=self.troubles.record,
            clock=plan.clock,
            reachability=plan.reachability,
            max_stuck=plan.held,
            recorder=plan.recorder,
            on_stuck=lambda: self.budget.wake_fetcher(),
            passes_on=plan.subscription.letters_of is not None,  # the subscription of `on_dead_letter=`
            source_moves_letters=plan.capabilities.dead_letter,
            ready=self.worker_pool.ready if plan.capabilities.settlement == "sent" else None,
        )
        self.budget: FetchBudget = FetchBudget(
            plan, self.lanes, self.worker_pool, self.settler, self.retry_queue, self.counters, self.troubles, log
        )

    # -- reports of the settler

    def _may_delay_settling(self, count: int) -> bool:
        """Return whether the settler may delay `count` settlements to collect a larger group.

        It may if they are less than a quarter of the prefetch, and no worker lacks work.
        """
        pool = self.worker_pool
        return count * 4 < self.budget.prefetch.size and bool(pool.ready or not pool.has_idle_worker)

    def _on_settled(self, count: int, not_acked: int) -> None:
        """Count a settled group, of which `not_acked` were no acknowledgements, and free its share of the budget."""
        self.counters.settled += count
        self.counters.acked += count - not_acked
        if count > not_acked and STARTING_HANDLERS in self.troubles:
            self.troubles.record(STARTING_HANDLERS, None)  # A message has succeeded, so handlers start again.
        # Fetching was blocked while ordered messages were being released, so that no later message overtakes them.
        if "releasing lanes" in self.budget.block_reasons and not self.settler.has_pending_release:
            self.budget.unblock("releasing lanes")
        self.budget.remove_in_flight(count)

    def _on_settle_errors(self, errors: Sequence[SettleError], acknowledgements: int) -> None:
        """Count and log the settlements that failed because their claims had ended. `acknowledgements` is the number of
        acknowledgements among them.

        `_on_settled` counts the whole group, so they are subtracted here.
        """
        self.counters.lost += len(errors)
        self.counters.settled -= len(errors)
        self.counters.acked -= acknowledgements
        text = "%d settlements came too late, the first: %s"
        first = errors[0]
        self._log(logging.WARNING, text, len(errors), first, message=first.delivery, error=first)

    # -- reports of the workers

    def _on_worker_idle(self) -> None:
        """Notify the settler, the fetcher and the source that a worker is idle."""
        self.settler.hurry()
        self.budget.wake_fetcher()
        if self.on_idle is not None:
            self.on_idle()
            self.on_idle = None

    def forget_lost(self, delivery: Delivery) -> None:
        """Forget a delivery that no longer belongs to this process, without settling it."""
        self.counters.lost += 1
        self.budget.remove_in_flight(1)

    def dispatch(self, delivery: Delivery, outcome: Outcome) -> bool:
        """Settle a delivery whose outcome is not `ACK`, or keep it in this process for another attempt.

        Return True if the delivery stays here and keeps its lane, so that later messages of its key must wait.
        """
        # `Reject` is a kind of `DeadLetter` that leaves the message to the server's own rules. If neither those rules
        # nor a destination for dead letters apply, the message is dropped.
        server_rejects = isinstance(outcome, Reject) and self._can_server_reject(delivery)
        if isinstance(outcome, Reject) and not server_rejects and self._plan.subscription.dead_letter is None:
            outcome = Drop(outcome.reason)
        if self._plan.recorder is not None:  # A subscriber of jobs also stores each outcome in the job's record.
            outcome = self._plan.recorder.record(delivery, outcome)
        if isinstance(outcome, Release):
            return self._dispatch_release(delivery, outcome)

        if STARTING_HANDLERS in self.troubles:
            self.troubles.record(STARTING_HANDLERS, None)  # This delivery has an outcome, so the problem is over.
        if outcome is SETTLED:  # The handler's transaction has settled the delivery.
            self.counters.settled += 1
            self.counters.acked += 1
            self.budget.remove_in_flight(1)
        elif isinstance(outcome, Retry):
            return self._dispatch_retry(delivery, outcome)
        elif isinstance(outcome, DeadLetter):
            self._dispatch_dead_letter(delivery, outcome, server_rejects)
        elif isinstance(outcome, Drop):
            self.counters.dropped += 1
            self.counters.expired += outcome.expired
            self.queue_settlement(delivery, outcome)
        else:
            self.queue_settlement(delivery, outcome)
        return False

    def _dispatch_dead_letter(self, delivery: Delivery, outcome: DeadLetter, server_rejects: bool) -> None:
        """Leave a dead letter to the broker if it can make one. Otherwise the settler publishes a copy."""
        # For an `on_dead_letter=` handler, a dead letter without a reason stands for a success. So give it a reason.
        if self._plan.subscription.letters_of is not None and not outcome.reason:
            outcome = DeadLetter("it gave no reason")
        self.counters.dead += 1
        self.counters.expired += outcome.expired
        if self._plan.capabilities.dead_letter or server_rejects:
            self.queue_settlement(delivery, outcome)
        else:
            self.settler.publish_dead_letter(delivery, outcome)

    def _dispatch_retry(self, delivery: Delivery, outcome: Retry) -> bool:
        """Let a retry wait at its source, or else in this process. Return True if it stays here with its lane."""
        self.counters.retried += 1
        delivery.last_error = outcome.error
        delay = outcome.after or 0.0
        keeps_lane = self._plan.retries_hold_key
        waits_here = delay < self._min_delay_at_source or not self._source_can_retry(delivery)
        holds_key = waits_here and keeps_lane and delivery.lane is not None
        # `counted` is a bool. It adds 1 to the attempt if this failure uses one.
        self.known_retries.add(delivery, delivery.attempt + outcome.counted, delay, holds_key)

        if waits_here and not self._will_be_redelivered(delivery):
            delivery.attempt += outcome.counted
            self._wait_for_retry(delivery, delay, keeps_lane)
            return keeps_lane
        if self._plan.capabilities.retry:
            self.queue_settlement(delivery, outcome)
        else:  # The delivery is lost, and the source delivers it again by itself.
            self.forget_lost(delivery)
        return False

    def _will_be_redelivered(self, delivery: Delivery) -> bool:
        """Return whether the source delivers this lost delivery again by itself, so that it must not wait here.

        A source that stores waiting deliveries does that. The old delivery would only block the new one.
        """
        source_stores_waiting = self.budget.on_crowded is not None
        return delivery.lost and source_stores_waiting

    def _wait_for_retry(self, delivery: Delivery, delay: float, keeps_lane: bool) -> None:
        """Keep a delivery in this process until its next attempt."""
        self.lanes.delay(delivery, self._cap_delay(delay), keeps_lane)
        self._lifecycle.source.note_attempt(delivery)  # Lets the source store the attempt and its delay.
        # `has_turn` lets a due retry run before new messages. If it is set already, a retry has failed again. The retry
        # queue may then admit a new message, so that failing retries do not starve the backlog.
        if delivery.has_turn:
            self.retry_queue.record_failure()
            self.budget.wake_fetcher()
        delivery.has_turn = True

    def _can_server_reject(self, delivery: Delivery) -> bool:
        """Return whether the server can carry out a `Reject` by its own rules.

        The server cannot do that for a job, whose dead letter needs a header for its requeue. Nor does the server know
        of `on_dead_letter=`.
        """
        subscription = self._plan.subscription
        # Either this subscriber has an `on_dead_letter=` handler, or it is such a handler.
        if subscription.dead_letter != subscription.listed_at or subscription.letters_of is not None:
            return False
        # Only jobs have a recorder.
        if self._plan.recorder is not None and self._plan.subscription.dead_letter is not None:
            return False
        return self._lifecycle.source.can_reject(delivery)

    def queue_settlement(self, delivery: Delivery, outcome: Outcome) -> None:
        """Give the settler an outcome that is not an acknowledgement."""
        self.settle_queue.append(Settlement(delivery, outcome))
        self.settler.not_acked += 1
        self._settle_signal.set()

    def _cap_delay(self, delay: float) -> float:
        """Shorten a delay to the time for which the broker lets a delivery stay unsettled."""
        longest = self._plan.capabilities.longest_pause
        if longest is None or delay <= longest:
            return delay
        if not self._has_warned_of_delay:
            self._has_warned_of_delay = True
            text = "a retry after %g s comes after %g s: it waits in the process, for as long as the broker lets it"
            self._log(logging.WARNING, text, delay, longest)
        return longest

    def _source_can_retry(self, delivery: Delivery) -> bool:
        """Return whether the source may get a `Retry` for this delivery.

        Later messages of the delivery's lane would then pass it. So with a lane, the source must allow overtaking.
        """
        capabilities = self._plan.capabilities
        return (
            capabilities.retry
            and (delivery.lane is None or capabilities.overtaking)
            and self._lifecycle.source.can_retry(delivery)
        )

    def _waits_at_source(self, delivery: Delivery, limiter: Limiter) -> bool:
        """Return whether a delivery that a limit keeps from starting goes back to its source."""
        # A long wait here would keep a whole claim open, if the delivery was claimed together with others.
        keeps_claim = self._plan.capabilities.settlement == "grouped" and limiter.waits_long(delivery)
        return (keeps_claim or limiter.must_wait_at_source(delivery)) and self._source_can_retry(delivery)

    def _dispatch_release(self, delivery: Delivery, outcome: Release) -> bool:
        """Act on an outcome that uses no attempt. Return True if the delivery stays here with its lane.

        Either the delivery waits for a limit (`NotYet`), or its transaction could not be opened (`NotBegun`), or
        streamfw has cancelled its handler, or its transaction broke. The delivery runs again after a delay. During a
        drain, `Source.close` releases it instead.
        """
        delay_range = RERUN_DELAY_RANGE
        if isinstance(outcome, NotYet):
            if delivery.lost:
                self.forget_lost(delivery)
                return False
            limiter = self._plan.limiter
            if limiter is not None and limiter.are_claimed:  # The source itself keeps the limit when it claims.
                self.counters.released += 1
                self.queue_settlement(delivery, RELEASE)
                return False
            if limiter is not None and self._waits_at_source(delivery, limiter):
                self.queue_settlement(delivery, Retry(limiter.defer_to_source(delivery), counted=False))
                return False
            if not self._lifecycle.is_stopping:  # Otherwise the delivery waits for its limit in this process.
                self.lanes.delay(delivery, outcome.after, retry=False)
            return True
        if isinstance(outcome, NotBegun):
            delay_range = NOT_BEGUN_DELAY_RANGE
            self.troubles.record(STARTING_HANDLERS, outcome.error)
            if not outcome.error.transient:
                self._lifecycle.fail(outcome.error)
        if delivery.lost:
            self.forget_lost(delivery)
            return False
        self.counters.released += 1
        if not self._lifecycle.is_stopping:
            self.lanes.delay(delivery, random.uniform(*delay_range))
        return True

    # -- deliveries that wait in this process

    def delay_left(self, delivery: Delivery) -> float:
        """Return the seconds until a retry or a postponed delivery is due, or 0.

        Implements `PumpControl.pause_left`.
        """
        return self.lanes.delay_left(delivery) or self.worker_pool.postponed.delay_left(delivery)

    def postpone(self, delivery: Delivery, seconds: float) -> None:
        """Let a delivery that is being fetched wait for `seconds` like a retry. Implements `PumpControl.postpone`."""
        if seconds > 0:
            self.worker_pool.postpone(delivery, seconds)
            holds_key = delivery.lane is not None and self._plan.retries_hold_key
            self.known_retries.add(delivery, delivery.attempt, seconds, holds_key)

    def keep_retry(self, delivery: Delivery, seconds: float, attempt: int) -> bool:
        """Take back a retry that the source has accepted, but that the broker cannot store. It then waits here.

        Return False if the delay is too long for that. Implements `PumpControl.keep_retry`. The delivery is added to
        the budget again, because its settlement removes it.
        """
        if seconds > (self._plan.capabilities.longest_pause or math.inf):
            return False
        delivery.attempt = attempt
        self.budget.add_in_flight(1)
        self._wait_for_retry(delivery, max(0.0, seconds), keeps_lane=False)
        return True

    def freeze_retries(self) -> None:
        """Let the deliveries that wait now go on waiting until `unfreeze_retries`, even when their delays end."""
        self._frozen_retries = self.lanes.delayed_by_id()

    def unfreeze_retries(self) -> None:
        """Undo `freeze_retries`."""
        self._frozen_retries = {}

    def _requeue(self, delivery: Delivery) -> None:
        """Give the workers a delivery whose delay has ended."""
        if self._lifecycle.is_stopping:
            return
        self.known_retries.forget([delivery])
        has_lane = self.lanes.pop_has_lane(delivery)
        if id(delivery) in self._frozen_retries:
            self.lanes.delay(delivery, FROZEN_RECHECK_SECONDS, has_lane, retry=False)
        elif delivery.has_turn:  # a retry: it joins the other due retries, before new messages
            self.retry_queue.append(delivery, self.lanes.free_lanes([delivery]) if has_lane else ())
        elif has_lane:  # It goes first, followed by the messages that waited behind it.
            self.worker_pool.requeue([delivery])
        else:
            self.worker_pool.enqueue_first([delivery])
        self.budget.wake_fetcher()
