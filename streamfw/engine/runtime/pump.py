"""The pump runs one subscriber, from fetch to settle.

    fetcher --extend--> ready (deque) --popleft--> n workers --append--> done (list) --> settler
       ^                                                                                   |
       +----------------------------- in_flight (an int) ---------------------------------+

Everything runs in one thread, so there are no locks. Holding the pump moves the ready messages to a shelf that workers
do not read, so this costs nothing per message.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
from collections.abc import Callable, Coroutine, Hashable, Sequence
from typing import Any, Literal

from streamfw.broker import Connection, Delivery, Health, Settlement
from streamfw.brokerkit.backoff import backoff
from streamfw.brokerkit.signal import Signal
from streamfw.contracts.solo import Solo
from streamfw.errors import BrokerClosed, BrokerError, SettleError
from streamfw.observe.logs import SubscriberLog
from streamfw.outcome import RELEASE, SETTLED, DeadLetter, Drop, NotBegun, NotYet, Outcome, Release, Retry

from .batch_workers import BatchWorkerPool
from .control import Control
from .diagnosis import diagnose
from .handover import Handover
from .lanes import Lanes
from .plan import Plan
from .prefetch import Prefetch
from .settler import Settler
from .shared_workers import SharedWorkerPool
from .stalls import Stall
from .workers import PoolEvents, WorkerPool

__all__ = ["Pump"]

TICK = 1.0  # seconds between two adaptions
SOON = 0.2  # seconds after a fetch until slow handlers show
GRACE = 5.0  # seconds for the last settlements after the handlers' deadline
CALM = 30.0  # seconds after which a reopened source counts as healthy
PAUSE = (0.05, 0.5)  # seconds before an unsettled message is retried
REST = (0.5, 1.5)  # seconds before the next transaction after one failed to open
QUIET = 60.0  # seconds between two warnings about waiting messages
OPENING = "starting handlers"  # they need their transaction and their codec


class Pump(Control):
    """Runs one subscriber. `failed` is called once with the error that ends it. The pumps of an app share `solo`."""

    def __init__(self, plan: Plan, failed: Callable[[BaseException], None], solo: Solo | None = None) -> None:
        super().__init__(plan, solo or Solo())
        self.log = SubscriberLog(plan.where, plan.subscription)
        self.state: Literal["starting", "live", "draining", "stopped"] = "starting"
        self.error: BaseException | None = None
        self.troubles: dict[str, BaseException] = {}  # current problems, which are retried
        self.on_idle: Callable[[], object] | None = None
        self.waits_for_share = False  # of a limit, before the source claims again
        self._given_back = 0
        self._failed = failed
        self._stopping = False
        self._free, self._to_settle, self._retry = Signal(), Signal(), Signal()
        self._tasks: list[asyncio.Task[None]] = []
        self._warned_held, self._warned_pause = -math.inf, False
        self._attempts = 0  # attempts to reopen the source since the last fetched message
        self._reopened = (0, -math.inf)  # count of fetched messages, and time, at the last reopening
        self._retries_here = not plan.capabilities.retry
        at_work = plan.workers * (plan.batch.size if plan.batch else 1)
        start = max(plan.capabilities.prefetch, 2 * at_work)
        self.prefetch = Prefetch(at_work, start, plan.subscription.prefetch, plan.max_bytes, plan.prefetch)
        self._moved = (0, plan.clock())  # count of fetched messages, and the tick that first saw it
        caps = plan.capabilities
        self._gives_back = caps.release and (caps.release_keys or not plan.subscription.ordered_by)
        self._released_lanes: set[Hashable] = set()  # since the last fetch began
        self._releasing_lanes = False
        self._starved = False  # retries wait, and workers were idle until the current fetch returned
        self._ticker: asyncio.TimerHandle | None = None
        self._soon: asyncio.TimerHandle | None = None
        self.lanes = Lanes(self._again, plan.clock)
        self.worker_pool = self._make_worker_pool(plan)
        self.stall = Stall(self._progress)
        self.handover = Handover(self.worker_pool.slots, plan.subscription.ordered_by is not None, plan.clock)
        self.settler = Settler(
            self._done,
            self._to_settle,
            settled=self._settled,
            errors=self._settle_errors,
            may_wait=lambda count: (
                count * 4 < self.prefetch.size and bool(self.worker_pool.ready or not self.worker_pool.has_idle)
            ),
            dead_letter=plan.dead_letter,
            trouble=self._trouble,
            clock=plan.clock,
            reachability=plan.reachability,
            recorder=plan.recorder,
        )
        if plan.recorder is not None:
            plan.recorder.ready = self.worker_pool.ready
        plan.subscription.pump = self

    def _make_worker_pool(self, plan: Plan) -> WorkerPool:
        events = PoolEvents(
            not_acked=self._end_not_acked,
            forget=self._forget,
            idle_worker=self._worker_idle,
            failed=self.fail,
            warn=lambda text: self.log(logging.WARNING, "%s", text),
            goes_down=lambda: any(task.cancelling() for task in self._tasks),
        )
        pool_type = WorkerPool if plan.batch is None else SharedWorkerPool if plan.sharing else BatchWorkerPool
        return pool_type(plan, self.lanes, events, self._to_settle, self._done)

    # -- life

    async def open(self, connection: Connection) -> None:
        """Open the source. Raises `BrokerError`."""
        if self.plan.limiter is not None:
            await self.plan.limiter.connect(self.plan.subscription)
        self.source = await connection.open(self.plan.subscription)

    def start(self) -> None:
        """Begin to fetch, handle and settle."""
        loop = asyncio.get_running_loop()
        self.state = "live"
        self.solo.join(self)
        if self.plan.limiter is not None:
            self.plan.limiter.open(self.lanes.now, lambda: self.worker_pool.ready)
        self.worker_pool.start()
        for coroutine in (self._fetch(), self.settler.run(self.source)):
            task = loop.create_task(coroutine)
            task.add_done_callback(self._task_ended)
            self._tasks.append(task)

    def _tick(self) -> None:
        """Adapt once per second while there are messages. Slow handlers cause no fetches, which would do it."""
        self._ticker = asyncio.get_running_loop().call_later(TICK, self._tick) if self.in_flight else None
        self.handover.ticked(TICK if self.in_flight else math.inf)
        if self.counters.fetched != self._moved[0]:
            self._moved = self.counters.fetched, self.plan.clock()
        self.worker_pool.postponed.prune()
        self._adapt()
        self._give_surplus_back()
        self._make_room()

    def _look_soon(self) -> None:
        """Adapt soon after a fetch that brought more than the workers can begin, because other processes may take the
        rest."""
        if self._soon is None:
            self._soon = asyncio.get_running_loop().call_later(SOON, self._look)

    def _look(self) -> None:
        self._soon = None
        self._adapt()
        self._give_surplus_back()
        if self._gives_back and self.worker_pool.ready and not self._stopping:  # a slow handler may come next
            self._look_soon()

    def _adapt(self) -> None:
        now, worker_pool = self.plan.clock(), self.worker_pool
        waiting = len(worker_pool.ready) + len(worker_pool.shelf or ()) + self.lanes.parked
        taken = self.counters.fetched - self._given_back - waiting
        if self.prefetch.due(taken, now):
            idle = self._starved or (worker_pool.has_idle and not worker_pool.ready)
            self.prefetch.adapt(taken - worker_pool.at_work, now, idle)

    def _make_room(self) -> None:
        if self._free.waiter is not None and self._room():
            self._free.set()

    def _task_ended(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self.fail(error)

    def fail(self, error: BaseException) -> None:
        """End this subscriber because of an error."""
        if self.state != "stopped":
            self.state, self.error = "stopped", error
            self._failed(error)

    @property
    def stuck(self) -> bool:
        """Whether threads still run after the drain. Then the source stays open. Otherwise others would get the
        deliveries of these threads."""
        return self.worker_pool.stuck

    async def drain(self, deadline: float, leave_threads: bool = False) -> None:
        """Stop fetching, let handlers finish until `deadline`, cancel the others, flush, and close.

        Handlers in threads are awaited, however long they take. With `leave_threads` they are left running; see
        `WorkerPool.end`.

        `Source.close` releases everything that has not begun, and no attempt is counted. Errors of the source are
        logged, and closing continues.
        """
        self._stopping = True
        if self.plan.limiter is not None:
            self.plan.limiter.interrupt(close=True)
            self.plan.limiter.deadline = deadline
        self.worker_pool.leave_threads = leave_threads
        if self.state == "live":
            self.state = "draining"
        if self._tasks and self.plan.capabilities.settlement == "positional":
            await self._end_what_holds_back(deadline)
        self.hold()  # only hold, because a source may take messages back when it stops
        await self._safely("stop", self.source.stop(), GRACE)
        self.worker_pool.abandon()
        last = deadline
        if self._tasks:
            last = await self._end_tasks(deadline)
            left = last - asyncio.get_running_loop().time()
            await self._safely("flush", self.source.flush(last), left + GRACE)
        if self.plan.limiter is not None:
            await self._safely("giving its rate back", self.plan.limiter.close(), GRACE)
        if not self.stuck:
            self.solo.quit(self)
            await self._safely("close", self.source.close(), GRACE)
        self.lanes.cancel(lambda delivery: True)
        self.state = "stopped"

    async def _end_what_holds_back(self, deadline: float) -> None:
        """Finish messages before settled ones of a log. Otherwise the settled ones would be repeated."""
        loop = asyncio.get_running_loop()
        self.hold()
        await self._safely("stop", self.source.stop(), GRACE)
        if not await self.quiesce(deadline - loop.time()):
            return
        rest = self.source.remainder(deadline - loop.time())
        while True:
            self.in_flight += len(rest)
            self.counters.fetched += len(rest)
            self.worker_pool.arrive(rest)
            quiet = await self.quiesce(deadline - loop.time(), self.source.holds_back)
            if not quiet or not (rest := self.source.remainder(deadline - loop.time())):
                return

    async def _end_tasks(self, deadline: float) -> float:
        """End workers, fetcher and settler. Return the deadline of the last settlements."""
        loop = asyncio.get_running_loop()
        for timer in (self._ticker, self._soon):
            if timer is not None:
                timer.cancel()
        self.handover.ticked(math.inf)
        self._free.set()
        self._retry.set()
        await self.worker_pool.end(deadline)
        last = max(deadline, loop.time() + GRACE)
        await self.settler.drain(last)
        _, late = await asyncio.wait(self._tasks, timeout=last - loop.time() + 1.0)
        for task in late:
            self.log(logging.WARNING, "the source does not answer; its call is cancelled")
            task.cancel()
        if late:
            await asyncio.wait(late, timeout=GRACE)
        return last

    async def _safely(self, what: str, step: Coroutine[Any, Any, None], seconds: float) -> None:
        try:
            async with asyncio.timeout(seconds):
                await step
        except Exception as error:  # also a bug of the source: the rest is closed all the same
            self.log(logging.WARNING, "%s: %s: %s", what, type(error).__name__, error, error=error)

    def _ending(self) -> bool:
        return self._stopping

    def health(self) -> Health:
        """Return whether this subscriber can deliver; see `diagnose`."""
        found = diagnose(self)
        return self.source.health() if found.ok else Health(False, found.reason)

    def _progress(self) -> Hashable:
        """Return a value that changes when a handler begins or a message ends. Thread-safe."""
        counters = self.counters
        starts = frozenset([slot.started for slot in list(self.worker_pool.slots)])
        return starts, counters.acked, counters.retried, counters.dropped, counters.dead

    @property
    def waits_for_room(self) -> bool:
        """Whether no fetch is under way, because the fetched messages use all the room."""
        return self._free.waiter is not None

    def seconds_without_fetch(self) -> float:
        """Return for how long the messages in this process have not been joined by others, to the tick."""
        fetched, since = self._moved
        return self.plan.clock() - since if fetched == self.counters.fetched else 0.0

    # -- fetch

    async def _fetch(self) -> None:
        fetch, prefetch, worker_pool, counters = self.source.fetch, self.prefetch, self.worker_pool, self.counters
        plan_workers = self.plan.workers
        while not self._stopping:
            wanted = self._room()
            if not wanted:
                await self._free.wait()
                continue
            self._released_lanes.clear()
            try:
                batch = await fetch(wanted, prefetch.bytes_left(self.in_flight))
            except BrokerError as error:
                if self._ending():
                    return
                if not error.transient:
                    raise
                await self._reopen(error)
                continue
            if self._ending():
                return  # closing the source releases them
            if not batch:
                raise BrokerClosed(f"{self.plan.where}: its source was stopped by somebody else")
            if self._ticker is None:
                self._ticker = asyncio.get_running_loop().call_later(TICK, self._tick)
                self.handover.ticked(TICK)
            if self.handover.is_unwatched:
                self.handover.watch()
            count = len(batch)
            self.in_flight += count
            counters.fetched += count
            if self.retries.by_id:
                # A claim that passes over many waiting keys is slow. Smaller ones would be just as slow.
                self._starved = worker_pool.has_idle and not worker_pool.ready
                self.retries.forget([one for one in batch if not self.pause_left(one)])
            if self._released_lanes:  # these could overtake the released messages of their keys
                self._give_back([one for one in batch if one.lane in self._released_lanes])
                worker_pool.arrive([one for one in batch if one.lane not in self._released_lanes])
            else:
                worker_pool.arrive(batch)
            if count > plan_workers:
                self._look_soon()
            else:
                # Let the handlers begin first, because another fetch takes as long as many of them.
                await asyncio.sleep(0)
            some = batch[:: prefetch.step]
            sizes = [len(d.body) if type(d.body) is bytes else getattr(d.body, "nbytes", 1) for d in some]
            prefetch.saw(len(some), sum(sizes))
            self._adapt()
            self._starved = False

    def _room(self) -> int:
        """Return how many messages to fetch now. 0: wait for more room."""
        if self._aside or self._releasing_lanes:
            return 0
        if self.plan.batch and self._gives_back and self.prefetch.nothing_ahead and self._all_at_work:
            return 0  # batches that are not full leave room, but a message would only be given back
        held = self.lanes.held
        room = 0 if held >= self.plan.held else self._room_beside(held)
        if not room and self.lanes.table and self.worker_pool.has_idle and not self.worker_pool.ready:
            # Messages behind a busy key make room for others, so that idle workers get other keys.
            held += self.lanes.behind
            room = 0 if held >= self.plan.held else self._room_beside(held)
        if not room and self.lanes.held and self.on_crowded is not None and self.is_crowded:
            self.on_crowded()
        elif held >= self.plan.held:
            self._warn_held(held)
        return room

    @property
    def _all_at_work(self) -> bool:
        return not self.worker_pool.has_idle and self.worker_pool.running == self.plan.workers

    @property
    def is_crowded(self) -> bool:
        """True if the waiting messages alone leave no room, by their number or by their size."""
        held = self.lanes.held
        return held > 0 and (held >= self.plan.held or self.prefetch.room(0, held) <= 0)

    def _room_beside(self, held: int) -> int:
        """Fetch if half of the room is free, or if any is free and a worker is idle. So there are few and large
        fetches.

        While a settlement runs, a quarter must be free, because the settlement will free more in a moment.
        """
        free = self.prefetch.room(self.in_flight - held, held)
        if free <= 0:
            return 0
        capacity = self.prefetch.capacity
        if free * 2 < capacity:
            if not self.worker_pool.has_idle or self.worker_pool.ready:
                return 0
            if free * 4 < capacity and self.settler.busy:
                return 0
        return min(free, self.prefetch.at_once)

    def _warn_held(self, held: int) -> None:
        if self.plan.clock() >= self._warned_held + QUIET:
            self._warned_held = self.plan.clock()
            text = "%d messages wait behind others of their key; fetching stops until there are fewer"
            self.log(logging.WARNING, text, held)

    def _give_surplus_back(self) -> None:
        """Release messages that will not begin soon, if workers are slower than expected."""
        self._give_last_back(self.prefetch.surplus(len(self.worker_pool.ready)))

    @property
    def has_idle_worker(self) -> bool:
        """See `PumpControl.has_idle_worker`."""
        return self.worker_pool.has_idle and self.worker_pool.shelf is None and not self._share_is_used

    @property
    def _share_is_used(self) -> bool:
        return self.plan.limiter is not None and self.plan.limiter.share_is_used

    def leaves_to_others(self, known: bool) -> bool:
        """See `PumpControl.leaves_to_others`."""
        self.waits_for_share = self._share_is_used
        return self.waits_for_share or (known and not self.has_idle_worker)

    def give_back_unbegun(self) -> None:
        """See `PumpControl.give_back_unbegun`."""
        if self.plan.prefetch is None and not self.worker_pool.has_idle:
            self._give_last_back(len(self.worker_pool.ready))

    def _give_last_back(self, count: int) -> None:
        ready = self.worker_pool.ready
        if not self._gives_back or self._stopping or not count:
            return
        if self.plan.subscription.ordered_by:
            self._give_back(self.worker_pool.take_last_lanes(count))
        else:
            self._give_back([ready.pop() for _ in range(count)])

    def _give_back(self, surplus: Sequence[Delivery]) -> None:
        self._given_back += len(surplus)
        self.counters.released += sum(not delivery.lost for delivery in surplus)
        for delivery in surplus:
            if delivery.lost:
                self._forget(delivery)
                continue
            self._settle(delivery, RELEASE)
            if delivery.lane is not None:
                self._released_lanes.add(delivery.lane)
                self._releasing_lanes = True

    async def _reopen(self, error: BrokerError) -> None:
        """Reopen a broken source, with growing pauses."""
        self._trouble("fetching", error)
        fetched, reopened_at = self._reopened
        if self.counters.fetched > fetched or self.plan.clock() - reopened_at > CALM:
            self._attempts = 0
        while not self._ending():
            await self.plan.reachability.pause(self._retry, backoff(self._attempts))
            self._attempts += 1
            if self._ending():
                return
            try:
                await self.source.reopen()
            except BrokerError as again:
                if not again.transient:
                    raise
                self.troubles["fetching"] = again
                continue
            self._trouble("fetching", None)
            self.plan.reachability.works()
            self.counters.reopened += 1
            self._reopened = self.counters.fetched, self.plan.clock()
            self._purge(lambda delivery: delivery.lost)
            return

    def _trouble(self, what: str, error: BaseException | None) -> None:
        """Note a problem that is retried. None: it is solved."""
        if error is None:
            self.troubles.pop(what, None)
            self.log(logging.INFO, "%s: works again", what)
            return
        if what not in self.troubles or not isinstance(error, BrokerError):
            self.log(logging.WARNING, "%s: %s; trying again", what, error, error=error)
        self.troubles[what] = error

    # -- the end of a delivery

    def _settled(self, count: int, not_acked: int) -> None:
        self.counters.settled += count
        self.counters.acked += count - not_acked
        if count > not_acked and OPENING in self.troubles:
            self._trouble(OPENING, None)
        if self._releasing_lanes:
            self._releasing_lanes = self.settler.releasing
        self._subtract_in_flight(count)

    def _settle_errors(self, errors: Sequence[SettleError], acknowledgements: int) -> None:
        self.counters.lost += len(errors)
        self.counters.settled -= len(errors)
        self.counters.acked -= acknowledgements
        text, first = "%d settlements came too late, the first: %s", errors[0]
        self.log(logging.WARNING, text, len(errors), first, message=first.delivery, error=first)

    def _forget(self, delivery: Delivery) -> None:
        """Forget a delivery that was lost before its handler began."""
        self.counters.lost += 1
        self._subtract_in_flight(1)

    def _subtract_in_flight(self, count: int) -> None:
        self.in_flight -= count
        if not self.in_flight and OPENING in self.troubles:  # no message is left that would try it again
            del self.troubles[OPENING]
        self._make_room()

    def _worker_idle(self) -> None:
        """Tell the settler and the fetcher that a worker is idle."""
        self.settler.hurry()
        self._make_room()
        if self.on_idle is not None:
            self.on_idle()
            self.on_idle = None

    def _end_not_acked(self, delivery: Delivery, outcome: Outcome) -> bool:
        """Settle or keep a delivery that was not acknowledged. Return True if it stays here with its lane, for a
        retry."""
        counters, caps = self.counters, self.plan.capabilities
        if self.plan.recorder is not None:
            outcome = self.plan.recorder.note(delivery, outcome)
        if isinstance(outcome, Release):
            return self._unsettled(delivery, outcome)
        if OPENING in self.troubles:
            self._trouble(OPENING, None)
        if outcome is SETTLED:
            counters.settled += 1
            counters.acked += 1
            self._subtract_in_flight(1)
            return False
        if isinstance(outcome, Retry):
            counters.retried += 1
            delivery.last_error = outcome.error
            holds_key = self._keeps_lane(delivery) and self.plan.retries_hold_key
            self.retries.add(delivery, delivery.attempt + outcome.counted, outcome.after or 0.0, holds_key)
            short = (outcome.after or 0.0) < caps.retry_after
            here = self._retries_here or short or self._keeps_lane(delivery)
            comes_again = delivery.lost and self.on_crowded is not None  # it would only block its successor
            if not comes_again and (here or not self.source.can_retry(delivery)):
                keeps_lane = self.plan.retries_hold_key
                delivery.attempt += outcome.counted
                self.lanes.wait(delivery, self._not_too_long(outcome.after or 0.0), keeps_lane)
                self.source.note_attempt(delivery)
                return keeps_lane
        elif isinstance(outcome, DeadLetter):
            counters.dead += 1
            counters.expired += outcome.expired
            if not caps.dead_letter:
                self.settler.bury(delivery, outcome)
                return False
        elif isinstance(outcome, Drop):
            counters.dropped += 1
            counters.expired += outcome.expired
        self._settle(delivery, outcome)
        return False

    def _not_too_long(self, pause: float) -> float:
        longest = self.plan.capabilities.longest_pause
        if longest is None or pause <= longest:
            return pause
        if not self._warned_pause:
            self._warned_pause = True
            text = "a retry after %g s comes after %g s: it waits in the process, for as long as the broker lets it"
            self.log(logging.WARNING, text, pause, longest)
        return longest

    def _keeps_lane(self, delivery: Delivery) -> bool:
        return delivery.lane is not None and not self.plan.capabilities.overtaking

    def _settle(self, delivery: Delivery, outcome: Outcome) -> None:
        """Pass on a settlement that is not an acknowledgement."""
        self._done.append(Settlement(delivery, outcome))
        self.settler.not_acked += 1
        self._to_settle.set()

    def _unsettled(self, delivery: Delivery, outcome: Release) -> bool:
        """Keep a delivery whose handler was cancelled by us, or whose transaction broke or could not be opened.

        In a drain, `Source.close` releases it. Otherwise it is retried here after a pause.
        """
        pause = PAUSE
        if isinstance(outcome, NotYet):
            if delivery.lost:
                self._forget(delivery)
                return False
            caps, limiter = self.plan.capabilities, self.plan.limiter
            if caps.settlement == "grouped" and caps.retry and limiter is not None and limiter.waits_long(delivery):
                self._settle(delivery, Retry(limiter.send_away(delivery), counted=False))  # or its claim stays open
                return False
            if not self._stopping:
                self.lanes.wait(delivery, outcome.after, retry=False)
            return True
        if isinstance(outcome, NotBegun):
            pause = REST
            self._trouble(OPENING, outcome.error)
            if not outcome.error.transient:
                self.fail(outcome.error)
        if delivery.lost:
            self._forget(delivery)
            return False
        self.counters.released += 1
        if not self._stopping:
            self.lanes.wait(delivery, random.uniform(*pause))
        return True

    def _again(self, delivery: Delivery) -> None:
        """Run a delivery whose pause has ended."""
        if self._stopping:
            return
        self.retries.forget([delivery])
        has_lane = self.lanes.has_lane(delivery)
        if id(delivery) in self._kept_waiting:  # a suspect is alone
            self.lanes.wait(delivery, SOON, has_lane, retry=False)
        elif has_lane:
            self.worker_pool.give_back([delivery])
        else:
            self.worker_pool.front([delivery])
        self._make_room()
