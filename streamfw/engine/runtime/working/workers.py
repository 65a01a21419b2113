"""The workers of one pump.

Theory of operation
    A worker repeats five steps: take a message, check it, call the handler, decide, and settle.

    A fixed number of tasks take messages from one deque and await the handler directly. A handler that never suspends
    runs without a task switch. If a handler suspends, its worker does too, and the next worker continues. Each arrival
    wakes one *spare* worker. It runs only when the previous one suspends or has no more messages, and then it wakes the
    next. So handlers that never suspend cost one wake per fetch, not one per worker.

    A worker's task is used for many messages, so each handler must leave it unchanged. Two cheap checks find out: the
    context is the same, and the task was not cancelled (see `slot.Worker`). A task that fails a check is replaced. It
    cannot be repaired, because ``cancel()`` may leave a second CancelledError pending in Python 3.11 and 3.12, and a
    context variable cannot be unset. If a handler leaks context variables, each of its messages gets its own context
    from then on.

    A cancelled handler has failed, unless the runtime or the end of the event loop cancelled it. Without counting these
    failures, such a message would be retried for ever.

    Costs (CPU, CPython 3.11, in units of ``await h()``, about 0.1 us): a Settlement 0.8, the clock 0.5, the context
    check 0.5, a lane 1.4, a turn of the loop 23, waking a future 10, a task 40 to 60.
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
from streamfw.contracts.slot import DRAIN, SLOT, Slot
from streamfw.engine.runtime.state.plan import Plan
from streamfw.engine.runtime.waiting.lanes import Lanes
from streamfw.engine.runtime.waiting.postponed import Postponed
from streamfw.errors.endings import ends_app
from streamfw.message import NO_HEADERS
from streamfw.observe.handler_records import label_records
from streamfw.outcome import ACK, RELEASE, SETTLED, Outcome
from streamfw.outcome.reading import DELIBERATE

from .context import clean_context, in_own_context, one_turn, unchanged
from .expiry import Expiry
from .originals import Original, Originals

__all__ = ["PoolEvents", "Slot", "WorkerPool"]

GRACE = 5.0  # seconds that cancelled handlers may take to end
CANCEL_EVERY = 1.0  # seconds between two cancellations of a handler that ignores them
REMIND = 30.0  # seconds between two log records about handlers in threads
SLICE = 0.001  # seconds per turn of the loop (a turn costs 2 us: 0.2 per cent)


class PoolEvents(msgspec.Struct, frozen=True):
    """The functions of a pump that its workers call.

    - `not_acked`: a message has any outcome but `Ack`. Returns whether the delivery stays in this process.
    - `forget`: a delivery was lost before its handler began.
    - `idle_worker`: a worker has nothing to do.
    - `failed`: an error ends the subscriber.
    - `warn`: logs a warning.
    - `goes_down`: returns whether the event loop is shutting down.
    """

    not_acked: Callable[[Delivery, Outcome], bool]
    forget: Callable[[Delivery], None]
    idle_worker: Callable[[], None]
    failed: Callable[[BaseException], None]
    warn: Callable[[str], None]
    goes_down: Callable[[], bool]


class WorkerPool:
    """Workers that read from `ready` and append to `done`."""

    def __init__(self, plan: Plan, lanes: Lanes, events: PoolEvents, to_settle: Signal, done: list[Settlement]) -> None:
        self.call = plan.call
        self.policy = plan.policy
        self.lanes = lanes
        self.workers = plan.workers
        self.timeout = plan.timeout
        self.clock = plan.clock
        self._where = plan.where
        self.member = None if plan.limiter is None else plan.limiter.member  # only a template's subscription has one
        self.originals = Originals(plan.has_middleware)
        self.ready: deque[Delivery] = deque()
        self.line_at_most = 0  # for `RetryLine`; reset when other messages are put before the ready ones
        self.slots: set[Slot] = set()
        self.idle: list[Signal] = []
        self.shelf: list[Delivery] | None = None  # ready messages while the pump is held
        self.stopping = False
        self.leave_threads_after = math.inf  # the deadline of a drain that ends the process
        self.stuck = False
        self._told_stubborn = False
        self.isolated = False
        self.replaced = 0
        self.timeouts = 0
        self.postponed = Postponed(plan, lanes)
        self.expiry = Expiry(plan)
        self.unchecked_until = math.inf  # by the clock; before a later begin, a worker asks `may_begin`
        self._claims_valid_until = math.inf
        self.check_claims: Callable[[], None] = lambda: None
        self.in_doubt = False  # the source holds the pump, because another process may have its deliveries
        self.quiet: set[Signal] = set()  # waiters until nothing runs
        self._end_not_acked = events.not_acked
        self._forget = events.forget
        self._worker_idle = events.idle_worker
        self._on_failure = events.failed
        self.warn = events.warn
        self.goes_down = events.goes_down
        self._to_settle = to_settle
        self._done = done
        self._spare = False
        self._slice_owner: Slot | None = None  # the last worker that has begun a slice in this turn of the loop
        # Each of n workers may use one per turn.
        self._slice = max(SLICE / plan.workers, 1e-4)
        self._slice_end = 0.0
        self._alarm: asyncio.TimerHandle | None = None

    def start(self) -> None:
        label_records()
        self._loop = asyncio.get_running_loop()
        self._context = copy_context()  # every worker starts from a copy
        for _ in range(self.workers):
            self._spawn()
        if self.timeout is not None:
            self._alarm = self._loop.call_later(self.timeout, self._check_timeouts)

    # -- a worker's life

    def work(self, slot: Slot) -> Coroutine[Any, Any, None]:
        """Return the coroutine of one worker. `BatchWorkerPool` has another."""
        return self._work(slot)

    def _spawn(self) -> None:
        slot = Slot(self, self.clock, self._where)
        self.slots.add(slot)
        slot.start(self.work(slot), self._context.copy())
        slot.task.add_done_callback(partial(self._ended, slot))

    def _ended(self, slot: Slot, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self._on_failure(error)  # a bug in this module
        elif slot in self.slots and not self.stopping:  # cancelled between two messages
            slot.note_stop("spoiled")
            self.retire(slot)
        self.slots.discard(slot)
        self.hush()

    async def _work(self, slot: Slot) -> None:
        context: Context | None = clean_context()
        now = self._resume()
        while True:
            message = self._take(slot)
            if message is None:
                if self.stopping:
                    return
                # An idle worker keeps no body in memory.
                original = None
                result = None
                outcome = None
                await self.rest()
                now = self._resume()
                continue

            if self._check(slot, message, now):
                original = self.originals.of(message)
                slot.begin_call(message, now)
                try:
                    result = await self.call(message)
                except BaseException as error:
                    result = self.result_of(slot, error)
                outcome = ACK if result is None else self._decide(slot, message, original, result)
                self._settle_one(slot, message, outcome)
                slot.end_call()

            context = unchanged(context)
            if context is None or slot.stops:
                return self.retire(slot)
            now = self.clock()
            if now > self._slice_end:
                now = await self._pass(slot)

    def _resume(self) -> float:
        """Wake a spare worker if there is work for two. Return the time."""
        if len(self.ready) > 1 and self.idle:
            self.wake()
        return self.clock()

    def _take(self, slot: Slot) -> Delivery | None:
        """Return the worker's next message, with its lane. Park the messages whose lanes others have."""
        if slot.holds:
            return slot.take_holds()[0]
        if self.member is not None and self.ready and not self._takes_turn():
            return None
        while self.ready:
            message = self.ready.popleft()
            lane = message.lane
            if lane is None:
                return message
            if lane not in self.lanes.table:
                self.lanes.table[lane] = None
                return message
            self.lanes.park(lane, message)
        return None

    def _takes_turn(self) -> bool:
        """Return whether the template, if there is one, has a worker for a message that this task takes now."""
        if self.member is None:
            return True
        self.member.review_soon()
        return self.member.ask("pool")

    def use_turn(self) -> bool:
        """See `crew_member.Pool.use_turn`."""
        self.wake()
        return bool(self.ready) and (self._spare or bool(self.idle))

    def _check(self, slot: Slot, message: Delivery, now: float) -> bool:
        """Return whether a message goes to its handler. Otherwise it was postponed, is lost or has expired."""
        if now > self.unchecked_until and not self.may_begin(slot, [message]):
            return False
        if message.lost:
            self._forget(message)
            self._pass_lane_on(slot, message)
            return False
        has_headers = message.raw_headers is not NO_HEADERS and message.raw_headers is not None
        if self.expiry.checks_all or (has_headers and message.may_expire):
            expired = self.expiry.outcome(slot, message)
            if expired is not None:
                self._settle_one(slot, message, self.policy.outcome(message, expired))
                return False
        return True

    def _decide(self, slot: Slot, message: Delivery, original: Original, result: object) -> Outcome:
        outcome = self.policy.outcome(message, result, slot.options)
        if outcome is not ACK and outcome is not SETTLED:
            self.originals.restore(message, original)
        return outcome if slot.left is None else slot.left.outcome(message, outcome)

    def _settle_one(self, slot: Slot, message: Delivery, outcome: Outcome) -> None:
        if outcome is ACK:
            self._done.append(Settlement(message, outcome))
            if self._to_settle.waiter is not None:
                self._to_settle.set()
        elif self._end_not_acked(message, outcome):
            return  # the message waits in this process, and keeps its lane
        if message.lane is not None:
            self._pass_lane_on(slot, message)

    def _pass_lane_on(self, slot: Slot, message: Delivery) -> None:
        """Give the lane of an ended message to the next parked one, which this worker takes. Or give the lane up."""
        parked = self.lanes.table.pop(message.lane, None)
        if parked:
            slot.hold([parked.popleft()])
            self.lanes.table[message.lane] = parked

    def reserve(self, slot: Slot) -> Delivery | None:
        """Take the next message of a worker that is about to finish one. Only for subscribers without lanes."""
        if not self.ready or self.idle or self._spare or self.shelf is not None or self.ready[0].lost:
            return None
        if self.postponed:
            return None
        following = self.ready[0]
        timed = self.expiry.checks_all or (following.may_expire and following.raw_headers is not None)
        if timed and self.expiry.deadline(following) < math.inf:
            return None  # a reserved message must begin
        slot.hold([self.ready.popleft()])
        return slot.holds[0]

    def check_claims_after(self, time: float, check: Callable[[], None]) -> None:
        """See `PumpControl.claims_valid_for`."""
        self._claims_valid_until = time
        self.check_claims = check
        self.unchecked_until = -math.inf if self.postponed else time

    def postpone(self, delivery: Delivery, seconds: float) -> None:
        """See `PumpControl.postpone`."""
        self.postponed.add(delivery, seconds)
        self.unchecked_until = -math.inf

    def may_begin(self, slot: Slot, messages: list[Delivery]) -> bool:
        """Let the source check its claims, including those of `messages`, which this worker is about to begin. Remove
        the messages that the source takes back, and the postponed ones. Return whether any are left."""
        if self.clock() > self._claims_valid_until:
            slot.hold(messages)
            self.check_claims()
            slot.take_holds()
        if not self.postponed:
            self.unchecked_until = self._claims_valid_until
        elif freed := self.postponed.put_off(messages):
            self.front(freed)
        return bool(messages)

    def must_check(self, slot: Slot) -> bool:
        """See `Pool.must_check`. During an outage, a source keeps a message with an ended lease if its handler has
        begun. So a repeated call always asks."""
        return slot.phase != "preparing" or self.clock() > self._claims_valid_until

    def check(self, slot: Slot) -> None:
        """See `Pool.check`. The source may start tasks, which must not inherit the context of a handler."""
        slot.prepare()
        context = self._context.copy()
        context.run(SLOT.set, slot)
        context.run(self.check_claims)

    def is_sure(self, slot: Slot) -> bool:
        """See `Pool.is_sure`. A source that holds the pump instead of vouching again does not know yet."""
        if self.shelf is not None and (self.in_doubt or self.clock() > self._claims_valid_until):
            return False
        running = slot.message if slot.handled is None else slot.handled
        if isinstance(running, Delivery):
            return not running.lost
        return not any(message.lost for message in slot.messages)

    async def _pass(self, slot: Slot) -> float:
        """End a slice, and return the time. Let the loop turn once, unless this worker has suspended since it began
        its last slice.

        Handlers that wake together thus each free one payload and decode the next. If all freed theirs first, the
        following allocations would start the garbage collector.
        """
        has_reserved = bool(slot.holds) and slot.holds[0].lane is None  # that message must begin at once
        if self._slice_owner is slot and not has_reserved:
            await one_turn()
        return self._new_slice(slot)

    async def rest(self) -> None:
        """Wait for work."""
        self._worker_idle()
        self.hush()
        if self.member is not None:
            self.member.review_soon()
        woken = Signal()
        self.idle.append(woken)
        try:
            await woken.wait()
            self._spare = False
        except asyncio.CancelledError:
            if woken in self.idle:
                self.idle.remove(woken)
            else:  # woken and cancelled at the same time: pass the wake on
                self._spare = False
                self.wake()
            raise

    def wake(self) -> None:
        """Wake one worker, the spare one. Invariant: if there is work and an idle worker, a spare one is on its way.

        Only an arrival (here) or the start of the spare worker can break it, so messages need no check.
        """
        while self.idle and self.ready and not self._spare:
            if self.member is not None and not self.member.ask("pool"):
                return
            self._spare = self.idle.pop().set()

    def _new_slice(self, slot: Slot) -> float:
        """Begin a slice, and return the time."""
        if self._slice_owner is None:
            self._loop.call_soon(self._note_turn)
        self._slice_owner = slot
        now = self.clock()
        self._slice_end = now + self._slice
        return now

    def _note_turn(self) -> None:
        self._slice_owner = None

    def retire(self, slot: Slot) -> None:
        """Replace a task that has changed."""
        self.replaced += 1
        if not slot.stops and not self.isolated:
            self.isolated = True
            self.call = in_own_context(self.call)
            self.warn("the handler leaves context variables set; each of its messages gets a context of its own now")
        self.slots.discard(slot)
        self.give_back(slot.take_holds())
        if not self.stopping:
            self._spawn()

    def result_of(self, slot: Slot, error: BaseException) -> BaseException:
        """Return the result of a call that has raised `error`. The worker's reasons to stop may replace the error."""
        if slot.left is not None:
            error.add_note(slot.left.note)
        if isinstance(error, asyncio.CancelledError):
            if slot.expired:
                return self.timed_out(slot, error)
            if slot.drained or self.goes_down():
                slot.note_stop("spoiled")
                return RELEASE  # unsettled: no acknowledgement, no failure, no attempt
        elif ends_app(error):
            # It ends the app by a drain. Raised from here, a SystemExit would end the loop and everything in it.
            slot.note_stop("spoiled")
            self._on_failure(error)
            if isinstance(error, KeyboardInterrupt):  # Ctrl-C may interrupt any handler
                return RELEASE
            # It is also a failure of the message. Otherwise the message would end every later process.
        elif isinstance(error, GeneratorExit):
            slot.note_stop("spoiled")  # if it came from `close()`, the worker's coroutine must end
        elif slot.drained and not slot.expired and not isinstance(error, DELIBERATE):
            return RELEASE  # a library turned our cancellation into its own error
        return error

    def timed_out(self, slot: Slot, cancellation: BaseException) -> Exception:
        """Return the failure of an overdue handler. The traceback of `cancellation` shows where the handler hung."""
        timeout = slot.options.get("timeout", self.timeout)
        error = slot.unanswered or TimeoutError(f"the handler ran longer than {timeout} s and was cancelled")
        error.__cause__ = cancellation
        return error

    # -- what is ready

    def arrive(self, batch: Sequence[Delivery]) -> None:
        """Put fetched messages behind all others."""
        if self.shelf is not None:
            self.shelf.extend(batch)
            return
        self.ready.extend(batch)
        self.wake()

    def give_back(self, deliveries: list[Delivery]) -> None:
        """Give up the lanes of `deliveries`. They, and everything behind them, are next, in order."""
        if deliveries:
            self.front([*deliveries, *self.lanes.reopen(deliveries)])

    def front(self, deliveries: list[Delivery]) -> None:
        """Put deliveries before all other ready ones. After `abandon`, they are left to the source."""
        if self.stopping:
            return
        self.line_at_most = 0
        if self.shelf is not None:
            # With `hold(but=)`, later messages of their lanes may be ready. They must not overtake.
            lanes = {delivery.lane for delivery in deliveries} - {None}
            ready = list(self.ready)
            self.ready.clear()
            self.ready.extend(delivery for delivery in ready if delivery.lane not in lanes)
            self.shelf[:0] = [*deliveries, *(delivery for delivery in ready if delivery.lane in lanes)]
            return
        self.ready.extendleft(reversed(deliveries))
        self.wake()

    def hold(self, but: Callable[[Delivery], bool] | None = None) -> None:
        """Start nothing new. Ready and parked messages go to the shelf in order. Those that match `but` continue."""
        parked = self.lanes.take_parked()  # first, because `_take_begun` gives up lanes
        waiting = [*self._take_begun(), *parked, *self.ready, *(self.shelf or ())]
        self.ready.clear()
        self.line_at_most = 0
        self.shelf = waiting if but is None else [delivery for delivery in waiting if not but(delivery)]
        if but is not None and len(self.shelf) < len(waiting):
            self.ready.extend(delivery for delivery in waiting if but(delivery))
            self.wake()

    def _take_begun(self) -> list[Delivery]:
        """Take the messages that workers are about to begin, and give up their lanes."""
        begun: list[Delivery] = []
        for slot in self.slots:
            begun += slot.give_up_holds()
        self.lanes.reopen(begun)
        return begun

    def take_last(self, count: int, stays: Callable[[Delivery], bool]) -> list[Delivery]:
        """Remove and return the last `count` ready messages, the last one first, except those that match `stays`."""
        last = [self.ready.pop() for _ in range(count)]
        self.ready.extend(one for one in reversed(last) if stays(one))
        return [one for one in last if not stays(one)]

    def take_last_lanes(self, count: int, stays: Callable[[Delivery], bool]) -> list[Delivery]:
        """Remove and return the last `count` ready messages, in order and with all others of their lanes. Lanes with
        a running or waiting message stay, and so do messages that match `stays`, and their lanes."""
        ready = list(self.ready)
        last = ready[-count:]
        lanes = {one.lane for one in last if one.lane is not None and one.lane not in self.lanes.table}
        lanes -= {one.lane for one in ready if stays(one)}
        without_lane = {id(one) for one in last if one.lane is None and not stays(one)}
        taken: list[Delivery] = []
        self.ready.clear()
        for one in ready:
            if one.lane in lanes or id(one) in without_lane:
                taken.append(one)
            else:
                self.ready.append(one)
        return taken

    def unhold(self, drop: Callable[[Delivery], bool] | None = None) -> list[Delivery]:
        """Continue with the messages on the shelf. Return those that match `drop`."""
        # Messages that were parked meanwhile go before those of their lane on the shelf.
        shelf = [*self.lanes.take_parked(), *(self.shelf or ())]
        self.shelf = None
        if drop is None:
            self.front(shelf)
            return []
        dropped = [delivery for delivery in shelf if drop(delivery)]
        self.front([delivery for delivery in shelf if not drop(delivery)])
        return dropped

    def lose(self, gone: Callable[[Delivery], bool]) -> None:
        """Mark the messages of running calls as lost if they match."""
        for slot in self.slots:
            for message in (*slot.messages, *slot.uncalled):
                if gone(message):
                    message.lost = True

    def not_yet_begun(self) -> list[Delivery]:
        """See `PumpControl.not_yet_begun`."""
        waiting = [slot for slot in self.slots if slot.started == math.inf or slot.phase in ("preparing", "refused")]
        return [message for slot in waiting for message in slot.messages]

    @property
    def has_idle(self) -> bool:
        """Whether a worker is idle."""
        return bool(self.idle) and (self.member is None or not self.member.is_waiting)

    @property
    def at_work(self) -> int:
        """The number of messages in running handlers."""
        return sum(len(slot.messages) for slot in self.slots if slot.message is not None)

    @property
    def running(self) -> int:
        return sum(slot.busy for slot in self.slots)

    def hush(self) -> None:
        """Wake the waiters if nothing runs (see `Holds.quiesce`)."""
        if self.quiet and not self.running:
            for waiting in self.quiet:
                waiting.set()

    # -- timeout: one timer per pump. It sleeps until the oldest running handler could expire.

    def _check_timeouts(self) -> None:
        """Cancel expired handlers. Exact: a handler that starts after this check cannot expire before now + timeout."""
        now = self.clock()
        following = now + (self.timeout or math.inf)
        for slot in self.slots:
            if slot.message is not None and not slot.drained:
                timeout = slot.options.get("timeout", self.timeout) or math.inf
                expires = slot.stops["timeout"] + CANCEL_EVERY if slot.expired else slot.started + timeout
                if expires <= now:
                    if not slot.awaits_store:
                        self._expire(slot)
                    expires = now + CANCEL_EVERY
                following = min(following, expires)
        if following < math.inf:
            self._alarm = self._loop.call_later(following - now, self._check_timeouts)

    def rearm(self) -> None:
        """Set the timer again, because a running call has chosen its own timeout; see `Slot.choose`."""
        if self._alarm is not None:
            self._alarm.cancel()
        if self.slots:
            self._check_timeouts()

    def _expire(self, slot: Slot) -> None:
        """Cancel an overdue handler. If it ignores that, it is cancelled again and logged once."""
        if not slot.expired:
            self.timeouts += 1
        elif slot.in_thread:  # a thread cannot be cancelled, and was logged
            return
        elif not slot.stubborn:
            slot.note_stop("stubborn")
            timeout = slot.options.get("timeout", self.timeout)
            self.warn(
                f"the handler of message {slot.shown_ids(3)} swallowed its cancellation after timeout={timeout:g} "
                "s; it is cancelled again every second, and holds its worker until it ends"
            )
        slot.cancel("timeout")

    # -- the end

    def abandon(self) -> None:
        """Begin nothing more. The source releases what has not begun when it closes. Retries keep their pauses, so
        that the source can store them."""
        self.stopping = True
        self.shelf = None
        self.ready.clear()
        self.lanes.take_parked()
        self._take_begun()

    async def end(self, deadline: float) -> None:
        """Let running handlers finish until `deadline` (of the loop's clock), then cancel them. Call `abandon` first.

        A thread cannot be cancelled, and others must not get its delivery while it runs. So it is awaited, however long
        it takes. It is left running `GRACE` after `leave_threads_after`. Then `stuck` is true, and the source must not
        be closed, because that would release the delivery.
        """
        while self.idle:
            self.idle.pop().set()
        late: set[asyncio.Task[None]] = {slot.task for slot in self.slots}
        if late:
            _, late = await asyncio.wait(late, timeout=max(0.0, deadline - self._loop.time()))
        told = -math.inf
        while late:  # a handler may ignore one cancellation
            for slot in self.slots:
                slot.cancel("drain", DRAIN)
            in_threads = [slot for slot in self.slots if slot.in_thread]
            now = self._loop.time()
            if in_threads and now >= told + REMIND:
                told = now
                self._tell_of_threads(in_threads)
            _, late = await asyncio.wait(late, timeout=1.0)
            if late and self._loop.time() > deadline + GRACE and self._leave(late):
                break
        if self._alarm is not None:
            self._alarm.cancel()

    def _tell_of_threads(self, slots: list[Slot]) -> None:
        ids = ", ".join(slot.shown_ids(3) for slot in slots)
        self.warn(
            f"the time to drain is over, and {len(slots)} handlers still run in threads, which cannot be cancelled: "
            f"messages {ids}"
        )

    def _leave(self, late: set[asyncio.Task[None]]) -> bool:
        """Return True to leave the rest behind."""
        in_threads = late & {slot.task for slot in self.slots if slot.in_thread}
        stubborn = len(late - in_threads)
        if stubborn and not self._told_stubborn:
            self._told_stubborn = True
            self.warn(f"{stubborn} handlers do not end when they are cancelled; they are left behind")
        self.stuck = bool(in_threads) and self._loop.time() > self.leave_threads_after + GRACE
        return self.stuck or not in_threads
