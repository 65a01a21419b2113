"""Creates the central parts of a *pump*, the loop of one subscriber, and connects them.

A message moves through them in this order:

- `budget` counts the deliveries in flight, and limits the fetches.
- `queue` has the fetched messages that wait for a worker. `lanes` keeps those of each key in order, and has the timers
  of the deliveries that wait in this process.
- `worker_pool` runs the handlers, if `checks` lets their messages start. `worker_drain` ends them at a stop.
- `dispatcher` carries out each outcome but an acknowledgement.
- `local_retries` keeps the retries that wait in this process. `retry_queue` lets them run first when they are due.
- `settler` sends the outcomes to the source.

`counters`, `known_retries` and `troubles` are the statistics, the waiting retries and the current errors. Health and
metrics read them.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence

from streamfw.engine.health.known_retries import KnownRetries
from streamfw.engine.health.troubles import STARTING_HANDLERS, Troubles
from streamfw.errors import SettleError
from streamfw.observe.logs import SubscriberLog

from .fetch_budget import FetchBudget
from .key_lanes import Lanes
from .local_retries import LocalRetries
from .outcome_dispatcher import OutcomeDispatcher
from .pump_lifecycle import Lifecycle
from .pump_plan import PumpCounters, PumpPlan
from .ready_queue import ReadyQueue
from .retry_queue import RetryQueue
from .settler import Settler
from .start_checks import StartChecks
from .worker_drain import WorkerDrain
from .worker_pool import PoolCallbacks, WorkerPool
from .worker_pool_batches import BatchWorkerPool
from .worker_pool_shared_commit import SharedWorkerPool


def _pool_type(plan: PumpPlan) -> type[WorkerPool]:
    if plan.batch is None:
        return WorkerPool
    return SharedWorkerPool if plan.sharing else BatchWorkerPool


class PumpParts:
    """The parts of one pump. Its methods pass the reports of the settler and of the workers on to the other parts."""

    def __init__(self, plan: PumpPlan, lifecycle: Lifecycle, log: SubscriberLog) -> None:
        self._log = log
        self.on_idle: Callable[[], object] | None = None  # the source's `PumpControl.on_idle`; called once
        self.counters = PumpCounters()
        self.troubles = Troubles(log)
        self.known_retries = KnownRetries(plan.clock)

        # The lambdas here and in `_new_settler` refer to parts that are created further down.
        self.lanes = Lanes(lambda delivery: self.local_retries.requeue(delivery), plan.clock)
        self.queue = ReadyQueue(self.lanes, None if plan.limiter is None else plan.limiter.member)
        self.retry_queue = RetryQueue(self.queue)
        self.checks = StartChecks(plan, self.queue)
        self.settler = self._new_settler(plan)
        self.budget: FetchBudget = FetchBudget(
            plan,
            log,
            queue=self.queue,
            retry_queue=self.retry_queue,
            settler=self.settler,
            counters=self.counters,
            troubles=self.troubles,
        )
        self.local_retries: LocalRetries = LocalRetries(
            plan,
            lifecycle,
            log,
            queue=self.queue,
            retry_queue=self.retry_queue,
            checks=self.checks,
            budget=self.budget,
            known_retries=self.known_retries,
        )
        self.dispatcher = OutcomeDispatcher(
            plan,
            lifecycle,
            settler=self.settler,
            local_retries=self.local_retries,
            lanes=self.lanes,
            budget=self.budget,
            counters=self.counters,
            known_retries=self.known_retries,
            troubles=self.troubles,
        )

        callbacks = PoolCallbacks(
            dispatch=self.dispatcher.dispatch,
            forget_lost=self.dispatcher.forget_lost,
            on_worker_idle=self._on_worker_idle,
            fail=lifecycle.fail,
            warn=self._warn,
            is_loop_closing=lifecycle.is_loop_closing,
        )
        self.worker_pool = _pool_type(plan)(plan, self.queue, self.checks, self.settler, callbacks)
        self.worker_drain = WorkerDrain(self.queue, self.worker_pool.handler_timeouts, self._warn)

    def _new_settler(self, plan: PumpPlan) -> Settler:
        return Settler(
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
            ready=self.queue.ready if plan.capabilities.settlement == "sent" else None,
        )

    # -- reports of the settler

    def _may_delay_settling(self, count: int) -> bool:
        """Return whether the settler may delay `count` settlements to collect a larger group.

        It may if they are less than a quarter of the prefetch, and no worker lacks work.
        """
        return count * 4 < self.budget.prefetch.size and not self.queue.is_starved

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

    def _warn(self, text: str) -> None:
        self._log(logging.WARNING, "%s", text)
