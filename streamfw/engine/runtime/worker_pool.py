"""The workers of one subscriber: the tasks that take fetched messages and call the subscriber's handler.

They are the middle part of a *pump*, the subscriber's loop. The fetcher puts messages into the deque `ready`. A worker
repeats five steps: take a message, check it, call the handler, decide the outcome, and queue the settlement. The
settler then sends the settlement to the source.

- A *lane* is the fetched deliveries of one key or partition, which run one after another. The later ones are *parked*
  behind the first. See `Lanes`.
- A *reserved* message is one that a worker has set aside to start next.
- A *postponed* message was fetched before the delay of its retry was over.
- A message is *lost* if this process's claim on it has ended.
- A *template* is a subscriber with many subscriptions, whose pools share one *quota* of workers.

Scheduling: a fixed number of tasks await the handler directly, so a handler that never suspends runs without a task
switch. If a handler suspends, its worker does too, and the next worker continues. Each arrival of messages wakes only
one idle worker, the *spare* one. The spare worker runs only when the previous worker suspends or has no more messages,
and then it wakes the next. So handlers that never suspend cost one wake per fetch, not one per worker. Such a worker
yields to the event loop when its time *slice* is over.

Reuse of tasks: a worker's task is used for many messages, so each handler must leave it unchanged. Two cheap checks
find out: the context is the same, and the task was not cancelled (see `WorkerTask`). A task that fails a check is
replaced. Any entry in `WorkerState.stop_reasons` causes that, and the reason "spoiled" just says that the task must not
be reused. The task cannot be repaired, because `cancel()` may leave a second CancelledError pending in Python 3.11 and
3.12, and a context variable cannot be unset. If a handler leaks context variables, each of its messages gets its own
context from then on.

A cancelled handler has failed, unless the runtime or the end of the event loop cancelled it. Without counting these
failures, such a message would be retried for ever.

Costs (CPU, CPython 3.11, in units of `await h()`, about 0.1 us): a Settlement 0.8, the clock 0.5, the context check
0.5, a lane 1.4, an iteration of the loop 23, waking a future 10, a task 40 to 60.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from contextvars import Context, copy_context
from functools import partial
from typing import Any

import msgspec

from streamfw.broker import Delivery, Settlement
from streamfw.brokerkit.signal import Signal
from streamfw.contracts.worker_state import CANCELLED_BY_DRAIN, CURRENT_WORKER, WorkerState
from streamfw.errors.fatal_errors import ends_app
from streamfw.message import NO_HEADERS
from streamfw.observe.handler_logs import label_records
from streamfw.outcome import ACK, RELEASE, SETTLED, Outcome
from streamfw.outcome.reading import DELIBERATE

from .key_lanes import Lanes
from .message_expiry import Expiry
from .message_snapshots import MessageSnapshot, MessageSnapshots
from .postponed_deliveries import PostponedDeliveries
from .pump_plan import PumpPlan
from .worker_context import baseline_context, context_if_unchanged, in_own_context, yield_to_loop

__all__ = ["PoolCallbacks", "WorkerPool", "WorkerState"]

GRACE_SECONDS = 5.0  # seconds that cancelled handlers may take to end
CANCEL_INTERVAL = 1.0  # seconds between two cancellations of a handler that ignores them
THREAD_WARNING_INTERVAL = 30.0  # seconds between two log records about handlers in threads
# The seconds for which the workers together may run without letting the event loop iterate. An iteration costs 2 us,
# which is 0.2 per cent of this.
SLICE_SECONDS = 0.001


class PoolCallbacks(msgspec.Struct, frozen=True):
    """The functions of a pump that its workers call.

    - `not_acked`: a message has any outcome but `Ack`. Returns whether the delivery stays in this process.
    - `forget`: a delivery was lost before its handler started.
    - `idle_worker`: a worker has nothing to do.
    - `failed`: an error ends the subscriber.
    - `warn`: logs a warning.
    - `is_loop_closing`: returns whether the event loop is shutting down.
    """

    not_acked: Callable[[Delivery, Outcome], bool]
    forget: Callable[[Delivery], None]
    idle_worker: Callable[[], None]
    failed: Callable[[BaseException], None]
    warn: Callable[[str], None]
    is_loop_closing: Callable[[], bool]


class WorkerPool:
    """The workers for handlers that take one message. They read from `ready`, and append to `settle_queue`.

    `settle_signal` wakes the settler. Outcomes other than an acknowledgement go to `events`.

    The pool has three states:

    - Running: workers take messages from `ready`.
    - Paused, from `pause` to `resume`: the messages lie in `paused_buffer`, so `ready` is empty and workers start
      nothing.
    - Stopping, after `discard_unstarted`: each worker returns when its handler has ended. `stop` waits for that.
    """

    def __init__(
        self, plan: PumpPlan, lanes: Lanes, events: PoolCallbacks, settle_signal: Signal, settle_queue: list[Settlement]
    ) -> None:
        self.call = plan.call  # the handler inside all its layers
        self.policy = plan.policy  # turns the result of a call into an outcome
        self.lanes = lanes
        self.worker_count = plan.workers
        self.timeout = plan.timeout
        self.clock = plan.clock
        self._where = plan.where
        # The share in a template's quota of workers, or None.
        self.quota_member = None if plan.limiter is None else plan.limiter.member
        self.snapshots = MessageSnapshots(plan.has_middleware)  # undoes a failed call's changes to its message
        self.ready: deque[Delivery] = deque()  # the messages that wait for a worker, in order
        # At most this many due retries stand at the head of `ready`. `RetryQueue` starts its search for their end at
        # this index, which is reset when other messages are put first.
        self.retry_queue_bound = 0
        self.workers: set[WorkerState] = set()  # the state of each worker
        self.idle_signals: list[Signal] = []  # one for each worker that waits for work
        # The ready messages while the workers are paused, and otherwise None.
        self.paused_buffer: list[Delivery] | None = None
        self.is_stopping = False  # set by `discard_unstarted`; workers return when they have no message
        self.abandon_threads_after = math.inf  # the deadline of a drain that ends the process
        self.has_stuck_threads = False  # `stop` has returned although handlers still run in threads
        self._has_warned_of_stubborn = False  # about handlers that ignore the drain's cancellation
        self.isolates_contexts = False  # each message gets its own context, because a handler has leaked variables
        self.replaced = 0  # the number of tasks that were replaced
        self.timeouts = 0  # the number of handlers that have timed out
        self.postponed = PostponedDeliveries(plan, lanes)
        self.expiry = Expiry(plan)
        # Until this time of the clock, a worker may start a message without calling `may_start`. It is the end of the
        # source's valid claims, or minus infinity while there are postponed messages.
        self.skip_checks_until = math.inf
        self._claims_valid_until = math.inf  # by the clock; see `PumpControl.claims_valid_for`
        self._check_claims: Callable[[], None] = lambda: None  # the source's function that marks its lost deliveries
        self.in_doubt = False  # the source has paused the workers, because another process may have its deliveries
        self.idle_waiters: set[Signal] = set()  # set when nothing runs
        self._dispatch = events.not_acked
        self._forget_lost = events.forget
        self._on_worker_idle = events.idle_worker
        self._on_failure = events.failed
        self.warn = events.warn
        self.is_loop_closing = events.is_loop_closing
        self._settle_signal = settle_signal
        self._settle_queue = settle_queue
        self._is_spare_waking = False  # a spare worker was woken, and has not run yet
        # The last worker that has started a slice in this iteration of the loop.
        self._slice_owner: WorkerState | None = None
        # Each of n workers may use one slice per iteration of the loop.
        self._slice_seconds = max(SLICE_SECONDS / plan.workers, 1e-4)
        self._slice_ends_at = 0.0  # by the clock
        self._timeout_timer: asyncio.TimerHandle | None = None  # calls `_check_timeouts`

    def start(self) -> None:
        """Start the workers, and the timer for their timeouts."""
        label_records()
        self._loop = asyncio.get_running_loop()
        self._context = copy_context()  # every worker starts from a copy
        for _ in range(self.worker_count):
            self._spawn()
        if self.timeout is not None:
            self._timeout_timer = self._loop.call_later(self.timeout, self._check_timeouts)

    # -- a worker's life

    def worker_loop(self, worker: WorkerState) -> Coroutine[Any, Any, None]:
        """Return the coroutine of one worker. `BatchWorkerPool` has another."""
        return self._work_messages(worker)

    def _spawn(self) -> None:
        worker = WorkerState(self, self.clock, self._where)
        self.workers.add(worker)
        worker.start(self.worker_loop(worker), self._context.copy())
        worker.task.add_done_callback(partial(self._on_task_done, worker))

    def _on_task_done(self, worker: WorkerState, task: asyncio.Task[None]) -> None:
        """Forget a worker whose task has ended, and replace it if it was cancelled from outside."""
        if not task.cancelled() and (error := task.exception()) is not None:
            self._on_failure(error)  # a bug in this module
        elif worker in self.workers and not self.is_stopping:  # cancelled between two messages
            worker.record_stop("spoiled")
            self.replace_worker(worker)
        self.workers.discard(worker)
        self.notify_if_idle()

    async def _work_messages(self, worker: WorkerState) -> None:
        """The loop of one worker. It returns when the pool stops, or when its task must be replaced."""
        context: Context | None = baseline_context()
        now = self._wake_spare()
        while True:
            message = self._take_message(worker)
            if message is None:
                if self.is_stopping:
                    return
                # Clear the last call's variables, so that an idle worker keeps no body in memory.
                snapshot = None
                result = None
                outcome = None
                await self.wait_for_work()
                now = self._wake_spare()
                continue

            if self._check_message(worker, message, now):
                snapshot = self.snapshots.take(message)
                worker.start_call(message, now)
                try:
                    result = await self.call(message)
                except BaseException as error:
                    result = self.result_of_error(worker, error)
                outcome = ACK if result is None else self._decide(worker, message, snapshot, result)
                self._settle_one(worker, message, outcome)
                worker.finish_call()

            # Replace this task if the handler has changed its context, or if it was cancelled.
            context = context_if_unchanged(context)
            if context is None or worker.stop_reasons:
                return self.replace_worker(worker)
            now = self.clock()
            if now > self._slice_ends_at:
                now = await self._end_slice(worker)

    def _wake_spare(self) -> float:
        """Wake a spare worker if there is work for two. Return the current time."""
        if len(self.ready) > 1 and self.idle_signals:
            self.wake()
        return self.clock()

    def _take_message(self, worker: WorkerState) -> Delivery | None:
        """Return the worker's next message and take that message's lane. Return None if there is no message.

        A message whose lane is already taken is parked in that lane and skipped.
        """
        if worker.reserved:
            return worker.take_reserved()[0]
        if self.quota_member is not None and self.ready and not self._has_quota():
            return None
        while self.ready:
            message = self.ready.popleft()
            lane = message.lane
            if lane is None:
                return message
            if lane not in self.lanes.active:
                self.lanes.active[lane] = None  # The lane is now taken, and nothing is parked in it.
                return message
            self.lanes.park(lane, message)
        return None

    def _has_quota(self) -> bool:
        """Return whether the template, if there is one, has a worker for a message that this task takes now."""
        if self.quota_member is None:
            return True
        # `request_turn` queues this subscription for a shared worker. `review_soon` gives an unused turn up again.
        self.quota_member.review_soon()
        return self.quota_member.request_turn("pool")

    def wake_for_quota(self) -> bool:
        """Wake a worker if the template's quota allows it. Return whether a ready message waits for a free worker."""
        self.wake()
        return bool(self.ready) and (self._is_spare_waking or bool(self.idle_signals))

    def _check_message(self, worker: WorkerState, message: Delivery, now: float) -> bool:
        """Return whether a message goes to its handler. Otherwise it was postponed, is lost or has expired."""
        # `may_start` lets the source check its claims.
        if now > self.skip_checks_until and not self.may_start(worker, [message]):
            return False
        if message.lost:
            self._forget_lost(message)
            self._pass_lane_on(worker, message)
            return False
        has_headers = message.raw_headers is not NO_HEADERS and message.raw_headers is not None
        if self.expiry.checks_all or (has_headers and message.may_expire):
            expired = self.expiry.outcome_if_expired(worker, message)
            if expired is not None:
                self._settle_one(worker, message, self.policy.outcome(message, expired))
                return False
        return True

    def _decide(self, worker: WorkerState, message: Delivery, snapshot: MessageSnapshot, result: object) -> Outcome:
        """Return the outcome for the result of a call. Unless it is a success, restore the message's content."""
        outcome = self.policy.outcome(message, result, worker.options)
        if outcome is not ACK and outcome is not SETTLED:
            self.snapshots.restore(message, snapshot)
        # If the handler's thread was left running, that decides the outcome.
        return outcome if worker.abandoned_thread is None else worker.abandoned_thread.outcome_for(message, outcome)

    def _settle_one(self, worker: WorkerState, message: Delivery, outcome: Outcome) -> None:
        """Queue an acknowledgement, or dispatch any other outcome.

        Then pass the lane on, unless the message keeps it.
        """
        if outcome is ACK:
            self._settle_queue.append(Settlement(message, outcome))
            if self._settle_signal.waiter is not None:
                self._settle_signal.set()
        elif self._dispatch(message, outcome):
            return  # the message waits in this process, and keeps its lane
        if message.lane is not None:
            self._pass_lane_on(worker, message)

    def _pass_lane_on(self, worker: WorkerState, message: Delivery) -> None:
        """Give the lane of a finished message to the next parked one, which this worker takes. Or give the lane up."""
        parked = self.lanes.active.pop(message.lane, None)
        if parked:
            worker.reserve([parked.popleft()])
            self.lanes.active[message.lane] = parked

    def reserve(self, slot: WorkerState) -> Delivery | None:
        """Reserve and return the next message for the worker `slot`, which is about to finish its current one.

        The commit of the current message can then begin the next message's transaction. Return None if another worker
        could start that message now, or if the message might not start at once. Only for subscribers without lanes.
        """
        if (
            not self.ready
            or self.idle_signals
            or self._is_spare_waking
            or self.paused_buffer is not None
            or self.ready[0].lost
        ):
            return None
        if self.postponed:
            return None
        next_message = self.ready[0]
        may_expire = self.expiry.checks_all or (next_message.may_expire and next_message.raw_headers is not None)
        if may_expire and self.expiry.deadline(next_message) < math.inf:
            return None  # a reserved message must start
        slot.reserve([self.ready.popleft()])
        return slot.reserved[0]

    def check_claims_after(self, valid_until: float, check: Callable[[], None]) -> None:
        """Let workers call `check` before they start a message after `valid_until`.

        `PumpControl.claims_valid_for` explains why.
        """
        self._claims_valid_until = valid_until
        self._check_claims = check
        self.skip_checks_until = -math.inf if self.postponed else valid_until

    def postpone(self, delivery: Delivery, seconds: float) -> None:
        """Keep a delivery from starting for `seconds`. Workers call `may_start` as long as there is such a delivery."""
        self.postponed.add(delivery, seconds)
        self.skip_checks_until = -math.inf

    def may_start(self, worker: WorkerState, messages: list[Delivery]) -> bool:
        """Let the source check its claims, including those of `messages`, which this worker is about to start.

        Remove the messages that the source reclaims, and the postponed ones. Return whether any are left.
        """
        if self.clock() > self._claims_valid_until:
            # Reserve the messages during the check. If the source takes messages back, it then finds these too, and
            # that empties the list `messages`.
            worker.reserve(messages)
            self._check_claims()
            worker.take_reserved()
        if not self.postponed:
            self.skip_checks_until = self._claims_valid_until
        elif freed := self.postponed.remove_undue(messages):
            self.enqueue_first(freed)
        return bool(messages)

    def needs_claim_check(self, worker: WorkerState) -> bool:
        """Return whether the source must check its claims before this worker calls its handler. Thread-safe.

        The check is needed once the time for which the source has declared its claims valid is over. It is also always
        needed if the phase is not "preparing", which means that middleware calls the handler a second time. That is
        because, during an outage, a source keeps a message with an expired lease if its handler has started.
        """
        return worker.phase != "preparing" or self.clock() > self._claims_valid_until

    def run_claim_check(self, worker: WorkerState) -> None:
        """Let the source mark its lost deliveries.

        The source may start tasks, which must not inherit the context of a handler.
        """
        worker.mark_preparing()
        context = self._context.copy()
        context.run(CURRENT_WORKER.set, worker)
        context.run(self._check_claims)

    def owns_messages(self, worker: WorkerState) -> bool:
        """Return whether this worker's messages certainly belong to this process. Thread-safe.

        The answer is also False while the source is unsure. Such a source pauses the workers instead of declaring its
        claims valid again.
        """
        if self.paused_buffer is not None and (self.in_doubt or self.clock() > self._claims_valid_until):
            return False
        # In a shared transaction, only the message whose handler runs now matters.
        running = worker.message if worker.current_of_group is None else worker.current_of_group
        if isinstance(running, Delivery):
            return not running.lost
        return not any(message.lost for message in worker.messages)

    async def _end_slice(self, worker: WorkerState) -> float:
        """End a worker's time slice, start the next one, and return the current time.

        Yield to the event loop, unless this worker has suspended since it started its last slice. In that case the loop
        has run anyway.

        Not yielding then also helps when many handlers wake together. Each of them frees one payload and decodes the
        next at once. If all freed their payloads first, the following allocations would start the garbage collector.
        """
        # A reserved message without a lane comes from `reserve`. Its transaction may be open, so it must start at once.
        has_reserved = bool(worker.reserved) and worker.reserved[0].lane is None
        if self._slice_owner is worker and not has_reserved:
            await yield_to_loop()
        return self._start_slice(worker)

    async def wait_for_work(self) -> None:
        """Report that this worker is idle, and wait until it is woken."""
        self._on_worker_idle()
        self.notify_if_idle()
        if self.quota_member is not None:
            self.quota_member.review_soon()
        woken = Signal()
        self.idle_signals.append(woken)
        try:
            await woken.wait()
            self._is_spare_waking = False
        except asyncio.CancelledError:
            if woken in self.idle_signals:
                self.idle_signals.remove(woken)
            else:  # woken and cancelled at the same time: pass the wake on
                self._is_spare_waking = False
                self.wake()
            raise

    def wake(self) -> None:
        """Wake one idle worker as the spare one, if messages are ready and no spare worker is waking yet.

        The invariant is: if there is work and an idle worker, a spare worker is on its way. Only two events can break
        it: the arrival of messages, and the start of the spare worker. Both call this method, so no check per message
        is needed.
        """
        while self.idle_signals and self.ready and not self._is_spare_waking:
            if self.quota_member is not None and not self.quota_member.request_turn("pool"):
                return
            self._is_spare_waking = self.idle_signals.pop().set()  # False if nothing waits on that signal

    def _start_slice(self, worker: WorkerState) -> float:
        """Start a slice, and return the current time."""
        if self._slice_owner is None:
            self._loop.call_soon(self._on_loop_iteration)
        self._slice_owner = worker
        now = self.clock()
        self._slice_ends_at = now + self._slice_seconds
        return now

    def _on_loop_iteration(self) -> None:
        """Record that the event loop has had an iteration, so that no worker has to yield for it."""
        self._slice_owner = None

    def replace_worker(self, worker: WorkerState) -> None:
        """Replace a worker whose task was cancelled, or whose context a handler has changed."""
        self.replaced += 1
        if not worker.stop_reasons and not self.isolates_contexts:  # No reason to stop, so the context has changed.
            self.isolates_contexts = True
            self.call = in_own_context(self.call)
            self.warn("the handler leaves context variables set; each of its messages gets a context of its own now")
        self.workers.discard(worker)
        self.requeue(worker.take_reserved())
        if not self.is_stopping:
            self._spawn()

    def result_of_error(self, worker: WorkerState, error: BaseException) -> BaseException:
        """Return the result of a call that has raised `error`. The worker's reasons to stop may replace the error."""
        if worker.abandoned_thread is not None:
            error.add_note(worker.abandoned_thread.traceback_note)
        # A cancellation by the timeout is a failure. One by a drain, a handover or the end of the loop is not. Any
        # other cancellation is the handler's own error.
        if isinstance(error, asyncio.CancelledError):
            if worker.has_timed_out:
                return self.timeout_error(worker, error)
            if worker.is_drained or self.is_loop_closing():
                worker.record_stop("spoiled")
                return RELEASE  # unsettled: no acknowledgement, no failure, no attempt
        elif ends_app(error):
            # The app is asked to drain and end. Raised from here, a SystemExit would end the loop and everything in it.
            worker.record_stop("spoiled")
            self._on_failure(error)
            if isinstance(error, KeyboardInterrupt):  # Ctrl-C may interrupt any handler
                return RELEASE
            # It is also a failure of the message. Otherwise the message would end every later process.
        elif isinstance(error, GeneratorExit):
            worker.record_stop("spoiled")  # if it came from `close()`, the worker's coroutine must end
        elif worker.is_drained and not worker.has_timed_out and not isinstance(error, DELIBERATE):
            return RELEASE  # a library turned our cancellation into its own error
        return error

    def timeout_error(self, worker: WorkerState, cancellation: BaseException) -> Exception:
        """Return the failure of an overdue handler. The traceback of `cancellation` shows where the handler hung."""
        timeout = worker.options.get("timeout", self.timeout)
        # `publish_error` is set if a publish has used up the handler's time. That error is then reported instead.
        error = worker.publish_error or TimeoutError(f"the handler ran longer than {timeout} s and was cancelled")
        error.__cause__ = cancellation
        return error

    # -- the ready messages

    def enqueue(self, batch: Sequence[Delivery]) -> None:
        """Put fetched messages behind all others."""
        if self.paused_buffer is not None:
            self.paused_buffer.extend(batch)
            return
        self.ready.extend(batch)
        self.wake()

    def requeue(self, deliveries: list[Delivery]) -> None:
        """Give up the lanes of `deliveries`. They, and everything behind them, are next, in order."""
        if deliveries:
            self.enqueue_first([*deliveries, *self.lanes.free_lanes(deliveries)])

    def enqueue_first(self, deliveries: list[Delivery]) -> None:
        """Put deliveries before all other ready ones. After `discard_unstarted`, they are left to the source."""
        if self.is_stopping:
            return
        self.retry_queue_bound = 0
        if self.paused_buffer is not None:
            # With ``pause(but=)``, later messages of their lanes may be ready. They must not overtake.
            lanes = {delivery.lane for delivery in deliveries} - {None}
            ready = list(self.ready)
            self.ready.clear()
            self.ready.extend(delivery for delivery in ready if delivery.lane not in lanes)
            self.paused_buffer[:0] = [*deliveries, *(delivery for delivery in ready if delivery.lane in lanes)]
            return
        self.ready.extendleft(reversed(deliveries))
        self.wake()

    def pause(self, but: Callable[[Delivery], bool] | None = None) -> None:
        """Start nothing new. Reserved, parked and ready messages go to `paused_buffer` in order.

        Messages that match `but` stay ready, and are still started.
        """
        parked = self.lanes.take_parked()  # first, because `_revoke_reserved` gives up lanes
        waiting = [*self._revoke_reserved(), *parked, *self.ready, *(self.paused_buffer or ())]
        self.ready.clear()
        self.retry_queue_bound = 0
        self.paused_buffer = waiting if but is None else [delivery for delivery in waiting if not but(delivery)]
        if but is not None and len(self.paused_buffer) < len(waiting):
            self.ready.extend(delivery for delivery in waiting if but(delivery))
            self.wake()

    def _revoke_reserved(self) -> list[Delivery]:
        """Take the messages that workers are about to start, and give up their lanes."""
        reserved: list[Delivery] = []
        for worker in self.workers:
            reserved += worker.revoke_reserved()
        self.lanes.free_lanes(reserved)
        return reserved

    def take_last(self, count: int, must_stay: Callable[[Delivery], bool]) -> list[Delivery]:
        """Remove and return the last `count` ready messages, the last one first.

        Those among them that match `must_stay` remain ready.
        """
        last = [self.ready.pop() for _ in range(count)]
        self.ready.extend(delivery for delivery in reversed(last) if must_stay(delivery))
        return [delivery for delivery in last if not must_stay(delivery)]

    def take_last_lanes(self, count: int, must_stay: Callable[[Delivery], bool]) -> list[Delivery]:
        """Remove and return the last `count` ready messages, in order and with all others of their lanes.

        Lanes with a running or delayed message stay, and so do messages that match `must_stay`, and their lanes.
        """
        ready = list(self.ready)
        last = ready[-count:]
        # Choose the lanes to take, and the single messages that have no lane. Then split `ready` accordingly.
        lanes = {
            delivery.lane for delivery in last if delivery.lane is not None and delivery.lane not in self.lanes.active
        }
        lanes -= {delivery.lane for delivery in ready if must_stay(delivery)}
        without_lane = {id(delivery) for delivery in last if delivery.lane is None and not must_stay(delivery)}
        taken: list[Delivery] = []
        self.ready.clear()
        for delivery in ready:
            if delivery.lane in lanes or id(delivery) in without_lane:
                taken.append(delivery)
            else:
                self.ready.append(delivery)
        return taken

    def resume(self, drop: Callable[[Delivery], bool] | None = None) -> list[Delivery]:
        """Continue with the messages in `paused_buffer`. Remove and return those that match `drop`."""
        # Messages that were parked meanwhile go before those of their lane in the buffer.
        waiting = [*self.lanes.take_parked(), *(self.paused_buffer or ())]
        self.paused_buffer = None
        if drop is None:
            self.enqueue_first(waiting)
            return []
        dropped = [delivery for delivery in waiting if drop(delivery)]
        self.enqueue_first([delivery for delivery in waiting if not drop(delivery)])
        return dropped

    def mark_lost(self, is_gone: Callable[[Delivery], bool]) -> None:
        """Mark the messages of running calls as lost if they match."""
        for worker in self.workers:
            for message in (*worker.messages, *worker.uncalled):
                if is_gone(message):
                    message.lost = True

    def before_handlers(self) -> list[Delivery]:
        """Return the messages whose calls are still in middleware, or wait for a limit, a transaction or a thread."""
        waiting = [
            worker
            for worker in self.workers
            # `started_at` is infinite while the timeout does not count, because the call waits.
            if worker.started_at == math.inf or worker.phase in ("preparing", "refused")
        ]
        return [message for worker in waiting for message in worker.messages]

    @property
    def has_idle_worker(self) -> bool:
        """Whether a worker is idle, and does not just wait for its template's quota."""
        return bool(self.idle_signals) and (self.quota_member is None or not self.quota_member.is_waiting)

    @property
    def running_messages(self) -> int:
        """The number of messages in running handlers."""
        return sum(len(worker.messages) for worker in self.workers if worker.message is not None)

    @property
    def busy_workers(self) -> int:
        """The number of workers that run a call, or have reserved messages."""
        return sum(worker.is_busy for worker in self.workers)

    def notify_if_idle(self) -> None:
        """Wake `idle_waiters` if no worker is busy; see `WorkerPauses.quiesce`."""
        if self.idle_waiters and not self.busy_workers:
            for waiting in self.idle_waiters:
                waiting.set()

    # -- timeout: one timer per pump. It sleeps until the oldest running handler could expire.

    def _check_timeouts(self) -> None:
        """Cancel overdue handlers, and set the timer for the next one.

        This is exact: a handler that starts after this check cannot be overdue before now + timeout.
        """
        now = self.clock()
        next_check_at = now + (self.timeout or math.inf)
        for worker in self.workers:
            if worker.message is not None and not worker.is_drained:
                timeout = worker.options.get("timeout", self.timeout) or math.inf
                # A handler that has timed out is cancelled again `CANCEL_INTERVAL` after its last cancellation, whose
                # time `stop_reasons` keeps.
                overdue_at = (
                    worker.stop_reasons["timeout"] + CANCEL_INTERVAL
                    if worker.has_timed_out
                    else worker.started_at + timeout
                )
                if overdue_at <= now:
                    if not worker.awaits_store:  # The timeout is suspended while the call waits for the store.
                        self._cancel_overdue(worker)
                    overdue_at = now + CANCEL_INTERVAL
                next_check_at = min(next_check_at, overdue_at)
        if next_check_at < math.inf:
            self._timeout_timer = self._loop.call_later(next_check_at - now, self._check_timeouts)

    def reschedule_timeouts(self) -> None:
        """Set the timer again, because a running call has chosen its own timeout; see `WorkerState.set_options`."""
        if self._timeout_timer is not None:
            self._timeout_timer.cancel()
        if self.workers:
            self._check_timeouts()

    def _cancel_overdue(self, worker: WorkerState) -> None:
        """Cancel an overdue handler. If it ignores that, it is cancelled again and logged once."""
        if not worker.has_timed_out:
            self.timeouts += 1
        elif worker.in_thread:  # a thread cannot be cancelled, and was logged
            return
        elif not worker.ignores_cancellation:
            worker.record_stop("stubborn")  # It has ignored its first cancellation.
            timeout = worker.options.get("timeout", self.timeout)
            self.warn(
                f"the handler of message {worker.format_ids(3)} swallowed its cancellation after timeout={timeout:g} "
                "s; it is cancelled again every second, and holds its worker until it ends"
            )
        worker.cancel("timeout")

    # -- stopping

    def discard_unstarted(self) -> None:
        """Start nothing more, and forget the messages that have not started.

        The source releases them when it closes. Retries keep their delays, so that the source can store them.
        """
        self.is_stopping = True
        self.paused_buffer = None
        self.ready.clear()
        self.lanes.take_parked()
        self._revoke_reserved()

    async def stop(self, deadline: float) -> None:
        """Let running handlers finish until `deadline` (of the loop's clock), and then cancel them.

        Call `discard_unstarted` first.

        A thread cannot be cancelled, and no other process may get its delivery while it runs. So a thread is awaited,
        however long it takes. The exception is a drain that sets `abandon_threads_after`: `GRACE_SECONDS` after that
        time, threads are left running. Then `has_stuck_threads` is true, and the source must not be closed, because
        that would release their deliveries.
        """
        while self.idle_signals:
            self.idle_signals.pop().set()
        pending: set[asyncio.Task[None]] = {worker.task for worker in self.workers}
        if pending:
            _, pending = await asyncio.wait(pending, timeout=max(0.0, deadline - self._loop.time()))
        warned_at = -math.inf
        while pending:  # a handler may ignore one cancellation
            for worker in self.workers:
                worker.cancel("drain", CANCELLED_BY_DRAIN)
            in_threads = [worker for worker in self.workers if worker.in_thread]
            now = self._loop.time()
            if in_threads and now >= warned_at + THREAD_WARNING_INTERVAL:
                warned_at = now
                self._warn_of_threads(in_threads)
            _, pending = await asyncio.wait(pending, timeout=1.0)
            if pending and self._loop.time() > deadline + GRACE_SECONDS and self._may_abandon(pending):
                break
        if self._timeout_timer is not None:
            self._timeout_timer.cancel()

    def _warn_of_threads(self, workers: list[WorkerState]) -> None:
        ids = ", ".join(worker.format_ids(3) for worker in workers)
        self.warn(
            f"the time to drain is over, and {len(workers)} handlers still run in threads, which cannot be cancelled: "
            f"messages {ids}"
        )

    def _may_abandon(self, pending: set[asyncio.Task[None]]) -> bool:
        """Return whether `stop` may return although the `pending` tasks have not ended.

        Handlers that ignore their cancellation may be left behind. Threads may be left only after
        `abandon_threads_after`.
        """
        in_threads = pending & {worker.task for worker in self.workers if worker.in_thread}
        stubborn_count = len(pending - in_threads)
        if stubborn_count and not self._has_warned_of_stubborn:
            self._has_warned_of_stubborn = True
            self.warn(f"{stubborn_count} handlers do not end when they are cancelled; they are left behind")
        self.has_stuck_threads = bool(in_threads) and self._loop.time() > self.abandon_threads_after + GRACE_SECONDS
        return self.has_stuck_threads or not in_threads
