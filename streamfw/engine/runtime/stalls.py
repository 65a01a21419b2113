"""The last rule of the diagnosis, which needs no known cause.

Theory of operation
    A subscriber is *stalled* if it may start a due message, has an idle worker, and starts nothing for
    ``stall_timeout``. One task per app looks `LOOKS` times per timeout. It reads what the workers note anyway, so
    messages pay nothing. Only if nothing has begun or ended since the last look, it asks for due messages: those in the
    pump, or those that `Source.due_messages` finds without the help of `fetch`.

    A probe restarts a stalled process, so every doubt ends the suspicion: an error, a late answer, or due messages that
    are others than at the last look, because then some process takes them. Only a lasting backlog needs no identity.

    Time is counted in looks. If a process was suspended for an hour, nothing has waited for an hour.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Collection, Hashable, Sequence
from typing import TYPE_CHECKING, Final

from streamfw.broker import Source
from streamfw.component import Component, Sender
from streamfw.util.cancellation import ended
from streamfw.util.printable import one_line
from streamfw.util.quantities import age

if TYPE_CHECKING:
    from .pump import Pump

__all__ = ["Stall", "StallWatch"]

logger = logging.getLogger("streamfw")
LOOKS: Final = 4  # per timeout
BACKLOG: Final = 20  # due messages without an order, of which every working process would get some
_ANSWER: Final = 10.0  # seconds for the answer of a broker
_REST: Final = 20  # times the duration of a look, so that slow looks do not load the server


class Stall:
    """The evidence about one subscriber or sender. `progress` returns a value that changes whenever it does work."""

    def __init__(self, progress: Callable[[], Hashable]) -> None:
        self._progress = progress
        self._seen: Hashable = None
        self._marks: frozenset[Hashable] = frozenset()
        self._backlog = False
        self.seconds = 0.0
        self._reason: str | None = None

    @property
    def reason(self) -> str | None:
        """Why it is stalled, or None. It ends with the first progress. Thread-safe."""
        reason = self._reason
        return reason if reason is not None and self._progress() == self._seen else None

    def has_moved(self) -> bool:
        """Return whether there was progress since the last call."""
        progress = self._progress()
        if progress == self._seen:
            return False
        self.note((), 0.0)
        self._seen = progress
        return True

    def note(self, marks: Collection[Hashable], waited: float, any_order: bool = False) -> None:
        """Note the due messages of a look, `waited` seconds after the last one."""
        backlog = any_order and len(marks) >= BACKLOG
        if same := self._marks.intersection(marks):
            self._marks = frozenset(marks) if backlog else same
            self.seconds += waited
        elif backlog and self._backlog:
            self._marks = frozenset(marks)
            self.seconds += waited
        else:
            self._marks, self.seconds, self._reason = frozenset(marks), 0.0, None
        self._backlog = backlog

    def judge(self, where: str, timeout: float, reason: str) -> None:
        """Declare the stall if its time is over, and log it once."""
        if not self._marks or self.seconds < timeout:
            return
        if self._reason is None:
            logger.warning("%s: stalled: %s", where, reason)
        self._reason = reason


class StallWatch:
    """Looks at the pumps and senders of an app, from `start` to `close`. `timeout`: seconds."""

    def __init__(self, timeout: float, pumps: Callable[[], Sequence[Pump]], components: Sequence[Component]) -> None:
        self._timeout, self._pumps = timeout, pumps
        self._senders = [(one, Stall(one.progress)) for one in components if isinstance(one, Sender)]
        self._tasks: list[asyncio.Task[None]] = []

    def start(self) -> None:
        """Begin to look."""
        self._tasks = [asyncio.create_task(self._run(), name="streamfw stalls")]

    async def close(self) -> None:
        """Stop looking."""
        await ended(self._tasks, timeout=1.0)

    def of(self, component: Component) -> str | None:
        """Return why a component is stalled, or None. Thread-safe."""
        return next((stall.reason for sender, stall in self._senders if sender is component), None)

    async def _run(self) -> None:
        pause = self._timeout / LOOKS
        while True:
            await asyncio.sleep(pause)
            began = time.monotonic()
            await self.look(pause)
            pause = min(self._timeout, max(self._timeout / LOOKS, _REST * (time.monotonic() - began)))

    async def look(self, waited: float) -> None:
        """Look once, `waited` seconds after the last time. All ask together, so a back end may combine them."""
        looks = [self._look_at_pump(pump, waited) for pump in self._pumps() if not pump.stall.has_moved()]
        looks += [self._look_at_sender(*pair, waited) for pair in self._senders if not pair[1].has_moved()]
        await asyncio.gather(*looks)

    async def _look_at_pump(self, pump: Pump, waited: float) -> None:
        stall, where, timeout = pump.stall, pump.plan.where, self._timeout
        try:
            marks, first = await _due_for(pump)
        except Exception as error:  # the source reports its own outage
            logger.debug("%s: its due messages are unknown: %r", where, error)
            marks, first = (), None
        if stall.has_moved():
            return
        stall.note(marks, waited, any_order=pump.plan.subscription.ordered_by is None)
        facts = f"nothing has begun for {age(stall.seconds)}, although a worker is idle"
        if first is not None:
            stall.judge(where, timeout, f"{facts} and this process has fetched message {one_line(first)}")
        elif marks:
            timeout = max(timeout, 2 * pump.source.longest_poll)
            stall.judge(where, timeout, f"{facts} and the broker has a due message for this process")

    async def _look_at_sender(self, sender: Sender, stall: Stall, waited: float) -> None:
        marks: Collection[Hashable] = ()
        try:
            async with asyncio.timeout(_ANSWER):
                marks = await sender.due_messages()
        except Exception as error:  # the sender reports its own outage
            logger.debug("%s: its due messages are unknown: %r", sender.describe(), error)
        if not stall.has_moved():
            stall.note(marks, waited)
            reason = f"nothing was sent for {age(stall.seconds)}, although stored messages are due"
            stall.judge(sender.describe(), self._timeout, reason)


async def _due_for(pump: Pump) -> tuple[Collection[Hashable], str | None]:
    """Return marks of the messages that a pump should have started, and the id of the first if it has fetched them."""
    if not _may_start(pump):
        return (), None
    pool = pump.worker_pool
    occupied = pool.running or pump.lanes.held
    # A source holds the pump while it waits for running handlers, or for the other members of its group.
    if pool.shelf is not None and (pool.running or _may_wait_for_others(pump.source)):
        return (), None
    if fetched := pool.ready or pool.shelf or (None if pool.running else pump.lanes.first_behind()):
        return [id(fetched[0])], fetched[0].message_id
    if occupied and pump.waits_for_room:  # prefetch=, max_bytes= and held= are limits too
        return (), None
    async with asyncio.timeout(_ANSWER):
        marks = await pump.source.due_messages()
    return marks if _may_start(pump) else (), None


def _may_wait_for_others(source: Source) -> bool:
    """A source that knows nothing of this rule does not report that state."""
    knows_rule = getattr(source.due_messages, "__func__", None) is not Source.due_messages
    return not knows_rule or source.health().state is not None


def _may_start(pump: Pump) -> bool:
    """Return whether a worker is idle, and the core knows no reason to wait."""
    pool, limiter = pump.worker_pool, pump.plan.limiter
    if pump.state != "live" or pump.troubles or pump.solo.owner is not None:
        return False
    if limiter is not None and (limiter.in_line or limiter.share_is_used):
        return False
    fills_batch = any(slot.holds and slot.message is None for slot in pool.slots)
    return pool.running < pump.plan.workers and not fills_batch
