"""The pump runs one subscriber, from fetch to settle. This module connects its parts, starts them and drains them.

    fetcher --extend--> ready (deque) --popleft--> n workers --append--> done (list) --> settler
       ^                                                                                   |
       +----------------------------- room.in_flight (an int) ----------------------------+

Everything runs in one thread, so there are no locks.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine, Hashable
from typing import Any

from streamfw.broker import Connection, Health, Source
from streamfw.contracts.solo import Solo
from streamfw.contracts.supervisor import supervisor_of
from streamfw.deprecated.members import released_pump
from streamfw.observe.diagnosis import Diagnosis
from streamfw.observe.logs import SubscriberLog
from streamfw.util.quantities import counted

from .control import Control
from .fetching.fetcher import Fetcher
from .fetching.reopener import Reopener
from .fetching.surplus import Surplus
from .flow import Flow
from .health.diagnosis import Examiner
from .health.stall_evidence import Stall
from .health.unstarted import Unstarted
from .holding.handover import Handover
from .holding.holds import Holds
from .state.life import Life, Phase
from .state.plan import Plan

GRACE = 5.0  # seconds for the last settlements after the handlers' deadline
_LOOK = 1.0  # seconds between two releases in a pause; a fetch that was under way may bring more messages


@released_pump
class Pump:
    """Runs one subscriber. `failed` is called once, with the error that ends the subscriber.

    The pumps of an app share `solo`. The source gets `control` as its `Subscription.pump`.
    """

    source: Source
    """The source of the deliveries. It exists after `open`."""

    def __init__(self, plan: Plan, failed: Callable[[BaseException], None], solo: Solo | None = None) -> None:
        self.plan = plan
        self.log = SubscriberLog(plan.where, plan.subscription)
        life = Life(failed)
        self._life = life
        flow = Flow(plan, life, self.log)
        self.counters = flow.counters
        self.troubles = flow.troubles
        self.retries = flow.retries
        self.lanes = flow.lanes
        self.worker_pool = flow.worker_pool
        self.settler = flow.settler
        self.room = flow.room
        self.prefetch = flow.room.prefetch
        # A source with positions keeps a limit by key only by owning the key's partition, as it keeps an order.
        limits_keys = plan.limiter is not None and plan.limiter.counts_running_by_key
        by_key = limits_keys and plan.capabilities.settlement == "positional"
        self.handover = Handover(self.worker_pool.slots, plan.subscription.ordered_by is not None, plan.clock, by_key)
        holds = Holds(plan, flow, self.handover)
        self._holds = holds
        surplus = Surplus(plan, life, flow)
        self._surplus = surplus
        self._fetcher = Fetcher(plan, life, flow, surplus, Reopener(plan, life, flow, holds), self.handover)
        self.control = Control(plan, solo or Solo(), life, flow, holds, surplus, self.handover)
        self.pause = holds.pause
        self.resume = holds.resume
        self.stall = Stall(self._progress)
        self.unstarted = Unstarted(plan, flow)
        self._examiner = Examiner(plan, life, flow, self._fetcher, self.control, self.stall)
        if plan.recorder is not None:
            plan.recorder.ready = self.worker_pool.ready
        plan.subscription.pump = self.control

    # -- what observers read

    @property
    def state(self) -> Phase:
        """The phase of the pump's life."""
        return self._life.phase

    @property
    def error(self) -> BaseException | None:
        """The error that has ended the subscriber, if any."""
        return self._life.error

    @property
    def in_flight(self) -> int:
        """The number of deliveries that were fetched and are not settled yet."""
        return self.room.in_flight

    @property
    def stuck(self) -> bool:
        """Whether handlers still run in threads after the drain.

        The source then stays open, because closing it would give the messages of these handlers to other processes.
        """
        return self.worker_pool.stuck

    def diagnose(self) -> Diagnosis:
        """Return the state of the subscriber, with its reason. Thread-safe."""
        return self._examiner.diagnose()

    def health(self) -> Health:
        """Return whether the subscriber can deliver messages. Thread-safe."""
        found = self.diagnose()
        return self.source.health() if found.ok else Health(False, found.reason)

    def _progress(self) -> Hashable:
        """Return a value that changes when a handler begins or a message ends. Thread-safe."""
        counters = self.counters
        starts = frozenset([slot.started for slot in list(self.worker_pool.slots)])
        return starts, counters.acked, counters.retried, counters.dropped, counters.dead

    # -- start and end

    async def open(self, connection: Connection) -> None:
        """Open the source. Raises `BrokerError`."""
        if self.plan.limiter is not None:
            await self.plan.limiter.connect(self.plan.subscription)
        self.source = await self._life.open(connection, self.plan.subscription)
        self.control.source = self.source

    def start(self) -> None:
        """Begin to fetch, handle and settle."""
        self._life.begin()
        self.control.solo.join(self.control)
        if self.plan.limiter is not None:
            self.plan.limiter.open(self.lanes.now, lambda: self.worker_pool.ready, supervisor_of(self.source))
        if self.plan.streak is not None:
            self.plan.streak.start(lambda: self.counters.acked)
        if (member := self.worker_pool.member) is not None:
            per_call = self.plan.batch.size if self.plan.batch else 1
            member.open(self.worker_pool, per_call, self.room.free.set)
        self.worker_pool.start()
        self._life.spawn("fetching", self._fetcher.run())
        self._life.spawn("settling", self.settler.run(self.source))

    def fail(self, error: BaseException) -> None:
        """End the subscriber because of an error."""
        self._life.fail(error)

    async def until_quiet(self) -> None:
        """After `pause`, wait until no handler runs. The other messages go back meanwhile if the source can take them,
        so that an operator can count and discard them."""
        while not await self._holds.quiesce(_LOOK):
            if self._holds.is_only_paused:
                self._surplus.give_back_shelf()

    async def drain(self, deadline: float, leave_threads: bool = False) -> None:
        """Stop fetching, let handlers finish until `deadline`, and cancel the others. Then flush and close the source.

        Handlers in threads are awaited, however long they take. With `leave_threads` they are left running; see
        `WorkerPool.end`.

        `Source.close` releases the messages that have not begun, without counting an attempt. Errors of the source are
        logged, and the drain continues.
        """
        self._life.begin_drain()
        if self.plan.limiter is not None:
            self.plan.limiter.interrupt(close=True)
            self.plan.limiter.deadline = deadline
        if leave_threads:
            self.worker_pool.leave_threads_after = deadline
        if self._life.has_begun and self.plan.capabilities.settlement == "positional":
            await self._end_what_holds_back(deadline)
        # The queued messages are not abandoned yet, because the source may take them back while it stops.
        self._holds.hold()
        await self._safely("stop", self.source.stop(), GRACE)
        self.worker_pool.abandon()
        if self._life.has_begun:
            last = await self._end_tasks(deadline)
            left = last - asyncio.get_running_loop().time()
            await self._safely("flush", self.source.flush(last), left + GRACE)
        if self.worker_pool.member is not None:
            self.worker_pool.member.close()
        if self.plan.limiter is not None:
            await self._safely("giving its rate back", self.plan.limiter.close(), GRACE)
        if not self.stuck:
            self.control.solo.quit(self.control)
            await self._safely("close", self.source.close(), GRACE)
            await supervisor_of(self.source).cancel(GRACE)  # a broker may open the same object again
        self.lanes.cancel(lambda delivery: True)
        if self.plan.streak is not None:
            self.plan.streak.end()
        self._life.end()

    async def _end_what_holds_back(self, deadline: float) -> None:
        """In a log, handle the unfinished messages that come before a message that is already settled.

        The stored position cannot pass an unfinished message, so the next process would repeat the settled ones.
        """
        loop = asyncio.get_running_loop()
        self._holds.hold()
        await self._safely("stop", self.source.stop(), GRACE)
        if not await self._holds.quiesce(deadline - loop.time()):
            return
        rest = self.source.remainder(deadline - loop.time())
        while True:
            self.room.enter(len(rest))
            self.worker_pool.arrive(rest)
            quiet = await self._holds.quiesce(deadline - loop.time(), self.source.holds_back)
            if not quiet or not (rest := self.source.remainder(deadline - loop.time())):
                return

    async def _end_tasks(self, deadline: float) -> float:
        """End the workers, the fetcher and the settler. Return the deadline for the last settlements."""
        loop = asyncio.get_running_loop()
        self._fetcher.stop()
        await self.worker_pool.end(deadline)
        last = max(deadline, loop.time() + GRACE)
        await self.settler.drain(last)
        if not await self._life.tasks.wait(last - loop.time() + 1.0):
            self.log(logging.WARNING, "the source does not answer; its call is cancelled")
            await self._life.tasks.cancel(GRACE)
        if unsettled := self.settler.unsettled:
            text = "the drain ends without having settled %s, which may be delivered again"
            self.log(logging.WARNING, text, counted(len(unsettled), "finished message"))
        return last

    async def _safely(self, what: str, step: Coroutine[Any, Any, None], seconds: float) -> None:
        try:
            async with asyncio.timeout(seconds):
                await step
        except Exception as error:  # Even after a bug in the source, the remaining steps must run.
            self.log(logging.WARNING, "%s: %s: %s", what, type(error).__name__, error, error=error)
