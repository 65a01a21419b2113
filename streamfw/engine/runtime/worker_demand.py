"""Decides whether more workers would make a subscriber faster. ``status`` and the dashboard then name ``workers=``.

That is so if all workers spend their time waiting in handlers that succeed. One moment cannot show that, so the fetcher
takes a *sample* at each of its ticks, and the samples of the last minute decide. No work is added per message.
"""

import math
from collections.abc import Hashable, Sequence
from itertools import islice
from typing import Final, NamedTuple

from streamfw.broker import Delivery
from streamfw.contracts.worker_state import WorkerState
from streamfw.util.cpu_demand import demanded_cpu_seconds

from .pump_parts import PumpParts
from .pump_plan import PumpPlan

_MIN_SAMPLES: Final = 3
_MAX_SAMPLES: Final = 60
_MIN_SATURATED_SHARE: Final = 0.75  # of the samples. In the others, a worker may have waited for a fetch or a commit.
_MAX_CPU_SHARE: Final = 0.75  # of one core, which all workers share. Above it, they would gain less than a third.
_MAX_FAILED_SHARE: Final = 0.25  # of the attempts
_STUCK_FACTOR: Final = 3.0  # A call counts as stuck after this many mean durations, and at least one second.


class _Sample(NamedTuple):
    """A pump at one tick. `cpu_seconds`, `acked` and `failed` are totals.

    `lanes` has a value for each of the running and next messages. Messages with equal values cannot run together.
    """

    at: float
    cpu_seconds: float
    acked: int
    failed: int
    is_saturated: bool  # every worker is in a handler
    is_limited: bool  # a message waits for a limit
    lanes: frozenset[Hashable]


class WorkerDemand:
    """The samples of one pump."""

    __slots__ = ("_parts", "_plan", "_samples")

    def __init__(self, plan: PumpPlan, parts: PumpParts) -> None:
        self._plan = plan
        self._parts = parts
        self._samples: tuple[_Sample, ...] = ()  # replaced as a whole, because other threads read it

    def record_tick(self) -> None:
        """Take a sample. If the pump has no message, forget the earlier ones, because the ticks then pause."""
        parts = self._parts
        if not parts.budget.in_flight:
            self._samples = ()
            return
        limiter = self._plan.limiter
        running = self._running_workers()
        sample = _Sample(
            at=self._plan.clock(),
            cpu_seconds=demanded_cpu_seconds(),
            acked=parts.counters.acked,
            failed=parts.counters.retried + parts.counters.dead,
            is_saturated=len(running) == self._plan.workers,
            is_limited=limiter is not None and limiter.waiting_count > 0,
            lanes=self._lanes_of(running),
        )
        self._samples = (*self._samples[1 - _MAX_SAMPLES :], sample)

    def needs_more_workers(self) -> bool:
        """Return whether more workers would handle a backlog sooner. Thread-safe."""
        samples = self._samples
        if len(samples) < _MIN_SAMPLES or self._is_capped(samples):
            return False
        first = samples[0]
        last = samples[-1]
        seconds = last.at - first.at
        acked = last.acked - first.acked
        failed = last.failed - first.failed
        is_saturated = sum(sample.is_saturated for sample in samples) >= _MIN_SATURATED_SHARE * len(samples)
        is_waiting = last.cpu_seconds - first.cpu_seconds < _MAX_CPU_SHARE * seconds
        is_succeeding = failed < _MAX_FAILED_SHARE * (acked + failed)
        return is_saturated and is_waiting and is_succeeding and not self._is_stuck(seconds / acked)

    def _is_capped(self, samples: Sequence[_Sample]) -> bool:
        """Return whether a limit or an order would leave further workers idle."""
        workers = self._plan.workers
        limiter = self._plan.limiter
        if limiter is not None and limiter.may_cap_workers_at(workers):
            return True
        if any(sample.is_limited for sample in samples):
            return True
        return self._has_lanes() and len({lane for sample in samples for lane in sample.lanes}) <= workers

    def _is_stuck(self, seconds_per_message: float) -> bool:
        """Return whether every running call has taken much longer than the recent ones."""
        running = self._running_workers()
        mean_duration = seconds_per_message * sum(len(worker.messages) for worker in running)
        stuck_before = self._plan.clock() - max(1.0, _STUCK_FACTOR * mean_duration)
        return bool(running) and all(worker.started_at < stuck_before for worker in running)

    def _running_workers(self) -> list[WorkerState]:
        # `started_at` is infinite while a call waits for a thread, a transaction or a limit.
        workers = list(self._parts.worker_pool.workers)
        return [worker for worker in workers if worker.message is not None and worker.started_at != math.inf]

    def _has_lanes(self) -> bool:
        limiter = self._plan.limiter
        return self._plan.subscription.ordered_by is not None or (limiter is not None and limiter.has_key_limits)

    def _lanes_of(self, running: Sequence[WorkerState]) -> frozenset[Hashable]:
        if not self._has_lanes():
            return frozenset()
        messages = [message for worker in running for message in worker.messages[:1]]
        return frozenset(map(self._lane_of, (*messages, *islice(self._parts.queue.ready, 1))))

    def _lane_of(self, message: Delivery) -> Hashable:
        if self._plan.subscription.ordered_by == "partition":
            return message.lane
        return (message.message_id,) if message.key is None else message.key
