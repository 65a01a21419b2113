"""Finds subscribers and senders that have stopped working for no known cause.

Theory of operation
    A subscriber is *stalled* if it is allowed to start a due message, has an idle worker, and yet starts nothing for
    ``stall_timeout``. One task per app looks at all subscribers `LOOKS` times per timeout. The task reads what the
    workers record anyway, so it adds no cost per message. Only if nothing has begun or ended since the last look does
    it ask for due messages. These are either in the pump, or `Source.due_messages` finds them without using `fetch`.

    A health probe restarts a stalled process, so any doubt resets the measurement. An error or a late answer is such a
    doubt. So are due messages that differ from those of the last look, because then some process is taking them. The
    exception is a lasting backlog of a subscriber without an order, because every working process would get some of
    those messages.

    The measurement adds up the planned pauses between looks instead of reading a clock. So a process that was suspended
    for an hour does not count as stalled. Slow looks stretch the pauses, but no pause counts for more than half of the
    timeout. That is because two looks can agree by chance, as when a failover gives an old id to a new message.

Because any doubt counts as healthy, these stalls go unnoticed:

- The broker does not answer the question for due messages. The subscriber's state is then usually ``away``.
- Another process takes each message soon. On a database or Redis, the stall is still noticed if the subscriber has no
  order and at least 20 messages are due at every look.
- A RabbitMQ queue sends nothing while this process has unsettled messages. The same holds for an ordered queue, and
  for one that others declare, while this process may be a standby.
- The source belongs to a broker package that does not implement `Source.due_messages`.

If a source polls rarely, the timeout is raised to twice its `Source.longest_poll`. For a source that claims rows, that
is 2.6 times its poll interval.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Collection, Hashable, Sequence
from typing import Final

from streamfw.broker import Source
from streamfw.component import Component, Sender
from streamfw.contracts.supervisor import Supervisor
from streamfw.engine.runtime.health.stall_evidence import Stall
from streamfw.engine.runtime.pump import Pump
from streamfw.util.printable import one_line
from streamfw.util.quantities import age

logger = logging.getLogger("streamfw")
LOOKS: Final = 4  # per timeout
_ANSWER: Final = 10.0  # seconds for the answer of a broker
_REST: Final = 20  # A pause lasts this many times as long as a look, so that slow looks do not load the server.


class StallWatch:
    """Looks at the pumps and senders of an app, after `start`. `timeout` is in seconds."""

    def __init__(self, timeout: float, pumps: Callable[[], Sequence[Pump]], components: Sequence[Component]) -> None:
        self._timeout = timeout
        self._pumps = pumps
        self._senders = [(one, Stall(one.progress)) for one in components if isinstance(one, Sender)]
        self._pause = timeout / LOOKS

    def start(self, tasks: Supervisor) -> None:
        """Look until `tasks` ends."""
        tasks.repeat("looking for stalls", self._rest_and_look)

    def of(self, component: Component) -> str | None:
        """Return why a component is stalled, or None. Thread-safe."""
        return next((stall.reason for sender, stall in self._senders if sender is component), None)

    async def _rest_and_look(self) -> None:
        await asyncio.sleep(self._pause)
        began = time.monotonic()
        await self.look(self._pause)
        self._pause = min(self._timeout, max(self._timeout / LOOKS, _REST * (time.monotonic() - began)))

    async def look(self, waited: float) -> None:
        """Look once, `waited` seconds after the previous look.

        The questions for due messages are asked concurrently, so that a back end can combine them.
        """
        waited = min(waited, self._timeout / 2)
        looks = [self._look_at_pump(pump, waited) for pump in self._pumps() if not pump.stall.has_moved()]
        looks += [self._look_at_sender(*pair, waited) for pair in self._senders if not pair[1].has_moved()]
        await asyncio.gather(*looks)

    async def _look_at_pump(self, pump: Pump, waited: float) -> None:
        stall = pump.stall
        where = pump.plan.where
        timeout = self._timeout
        try:
            marks, first = await _due_for(pump)
        except Exception as error:  # the source reports its own outage
            logger.debug("%s: its due messages are unknown: %r", where, error)
            marks = ()
            first = None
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
    """Return marks that identify the messages that a pump should have started.

    If the pump has already fetched these messages, also return the id of the first one.
    """
    if not _may_start(pump):
        return (), None
    pool = pump.worker_pool
    occupied = pool.running or pump.lanes.held
    # A source holds the pump while it waits for running handlers, or for the other members of its group.
    if pool.shelf is not None and (pool.running or _may_wait_for_others(pump.source)):
        return (), None
    if fetched := pool.ready or pool.shelf or (None if pool.running else pump.lanes.first_behind()):
        return [id(fetched[0])], fetched[0].message_id
    if occupied and pump.room.free.waiter is not None:  # prefetch=, max_bytes= or held= allows no further fetch.
        return (), None
    async with asyncio.timeout(_ANSWER):
        marks = await pump.source.due_messages()
    return marks if _may_start(pump) else (), None


def _may_wait_for_others(source: Source) -> bool:
    """Return whether a source may be waiting for the other members of its group.

    A source reports such a wait as a state in its health. A source without its own `due_messages` was not written for
    the detection of stalls, so it may be waiting without a report.
    """
    knows_rule = getattr(source.due_messages, "__func__", None) is not Source.due_messages
    return not knows_rule or source.health().state is not None


def _may_start(pump: Pump) -> bool:
    """Return whether a worker is idle, and the core knows no reason to wait."""
    pool = pump.worker_pool
    limiter = pump.plan.limiter
    if pump.state != "live" or pump.troubles or pump.control.solo.owner is not None:
        return False
    if limiter is not None and (limiter.in_line or limiter.share_is_used or limiter.waits_for_crew):
        return False
    fills_batch = any(slot.holds and slot.message is None for slot in pool.slots)
    return pool.running < pump.plan.workers and not fills_batch
