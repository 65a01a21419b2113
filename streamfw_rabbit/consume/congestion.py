"""Watches a prefetch whose messages do not move: behind slow handlers, or behind a key that waits.

Theory of operation
    Without an order, messages that have waited here for half a second go back if another process can begin them. That
    is likely if the queue has another consumer and nothing ready. Before RabbitMQ 4.3 a return counts towards the
    delivery limit, so it is not done without these signs.

    With an order, a waiting key fills the prefetch, which cannot change. So the channel is replaced by one with a
    larger prefetch. All consumers must agree on it: a quorum queue puts a returned message behind those returned
    earlier, so a consumer that takes a part of them and returns it changes their order. The size is therefore stored
    as a note. The standbys become active one after another, before the new channel does. Each reads the note, and
    replaces its channel too. The note is removed when a process finds the queue short and without consumers.

    Processes may also be configured with different sizes. So each stores its own before it consumes, unless it finds a
    larger one. It reads the note again when its consumer has started, because the size may have grown meanwhile.
    Consumers become active in the order of their starts, so none follows one with a larger prefetch.

    From RabbitMQ 4.0 on, a consumer with a higher priority *displaces* the active one. The queue then delivers nothing
    until that one has settled all its messages, so one waiting key would stop all others. The server tells neither
    consumer. The sign is that messages stay ready although the prefetch has room. The displaced consumer then replaces
    its channel, which returns its messages in order.

A queue that others have declared may delete messages at its delivery limit. So a message of such a queue is given back
only if it has never come back before.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Final

from streamfw.broker import Subscription
from streamfw.contracts.supervisor import DONE, Pause, Supervisor
from streamfw.errors import BrokerError
from streamfw_rabbit.amqp.supervisor import ConnectionSupervisor
from streamfw_rabbit.topology.declarations import Plan
from streamfw_rabbit.topology.server_versions import ACTIVE_BY_PRIORITY

from .consumer import Window
from .notebook import Note, Notebook
from .retry_later import RetryLater
from .unsettled import UnsettledDeliveries

log = logging.getLogger("streamfw.rabbit")

_TICK: Final = 0.2  # seconds between two looks; a message that was here two looks ago has waited too long
_GROWS: Final = 5  # looks that a full prefetch has to grow, before health fails
_ASKS: Final = 0.5  # seconds between two questions to the server
_REST: Final = 5.0  # seconds until the next attempt, if handlers have prevented a larger prefetch
_SPARED: Final = 8  # deliveries of the queue's limit that a larger prefetch leaves for restarts
_PREFETCH: Final = "prefetch"
_DISPLACED: Final = 5  # looks without an arrival before each question whether the consumer is displaced
_CANNOT_LEAVE: Final = "a consumer with a higher priority waits for them, but they may be near their delivery limit"


class Congestion:
    """The watch of one source. `give_back` returns the messages that have not begun. `wake` is called when `wider` is
    set to the prefetch for a new channel. Then the source calls `agree`. It is also called when `must_leave` is set."""

    def __init__(
        self,
        subscription: Subscription,
        plan: Plan,
        window: Window,
        supervisor: ConnectionSupervisor,
        notebook: Notebook | None,
        retries: RetryLater | None,
        *,
        give_back: Callable[[UnsettledDeliveries], Awaitable[None]],
        wake: Callable[[], None],
    ) -> None:
        self._subscription = subscription
        self._plan = plan
        self._window = window
        self._supervisor = supervisor
        self._give_back = give_back
        self._wake = wake
        self._retries = retries
        # A consumer with a priority would become active before the standbys have read the note.
        self._notebook = notebook if window.renews and not plan.source.consumer_priority else None
        self._task: asyncio.Task[None] | None = None
        self._asks_at = 0.0
        self.watching = False
        self.wider = 0
        self.must_leave = False
        self._silent_looks = 0  # since the last arrival
        self._passed_over = 0  # successive answers that had ready messages, since the last arrival

    def watch(self, held: UnsettledDeliveries, owner: Supervisor) -> None:
        """Watch these deliveries until all are settled, and until the consumer no longer waits for a free worker.
        Without deliveries, no acknowledgement would end that wait."""
        self.watching = True
        tasks = owner.child()  # the last watch, which has the same name, may still be ending
        self._task = tasks.repeat("watching the prefetch", partial(self._watch, held))

    def end(self) -> None:
        """Stop watching."""
        self.watching = False
        self.wider = 0
        self.must_leave = False
        self._silent_looks = 0
        self._passed_over = 0
        self._subscription.pump.crowded(None)
        if self._task is not None:
            self._task.cancel()

    async def _watch(self, held: UnsettledDeliveries) -> Pause:
        pump = self._subscription.pump
        window = self._window
        arrived = deque([held.last_tag()], maxlen=2)
        # The number of looks that have found it full at this size.
        size = window.size
        full = 0
        while True:
            await asyncio.sleep(_TICK)
            waiting, most = pump.held
            full = full + 1 if waiting >= window.size == size else 0
            size = window.size
            if full > _GROWS:
                pump.crowded(f"they fill RabbitMQ's prefetch of {size}")
            elif self._is_displaced and not self._may_return(held):
                pump.crowded(_CANNOT_LEAVE)
            else:
                pump.crowded(None)
            try:
                if self._can_be_displaced:
                    await self._look_for_displacement(held, arrived[-1])
                if not window.fixed:
                    held_up = 0 if self._retries is None else self._retries.held_up
                    stuck = pump.stuck_letters + min(held.kept + held_up, most)
                    await self._share(held, waiting + stuck, arrived[0] if len(arrived) > 1 else 0)
                elif held.open >= window.size and waiting * 4 >= window.size * 3:
                    await self._ask_for_room(held, most)
            except BrokerError as error:
                log.debug("%s: %s", self._plan.where, error)
            if not held.open and not held.consumer.occupied:
                pump.crowded(None)
                self.watching = False
                return DONE
            arrived.append(held.last_tag())

    async def queue_counts(self) -> tuple[int, int]:
        """Return the numbers of the queue's ready messages and consumers."""
        self._asks_at = asyncio.get_running_loop().time() + _ASKS
        async with self._supervisor.declarations(f"looking at queue {self._plan.queue!r}") as channel:
            found = await channel.queue_declare(self._plan.queue, passive=True)
        return (0, 0) if found is None else (found.message_count or 0, found.consumer_count or 0)

    async def is_passed_over(self, has_received: bool) -> bool:
        """Return whether the queue has ready messages that it should give to a consumer without any. Only one consumer
        gets those of an ordered queue, and a queue that others have declared may be one.

        A quorum queue does not count its standbys. So only a consumer that `has_received` a message is known to be the
        active one, and only if no other can displace it by a priority.
        """
        may_stand_by = "x-single-active-consumer" in self._plan.arguments or self._plan.declare != "declare"
        if may_stand_by and (not has_received or self._plan.source.consumer_priority):
            return False
        ready, consumers = await self.queue_counts()
        return ready > 0 and not (may_stand_by and consumers > 1)

    def _may_ask(self) -> bool:
        return asyncio.get_running_loop().time() >= self._asks_at

    # -- without an order

    async def _share(self, held: UnsettledDeliveries, waiting: int, old: int) -> None:
        """Make room beside waiting messages, and give back what is stuck. `old`: the last tag that is here too long."""
        consumer = held.consumer
        subscription = self._subscription
        size = subscription.batch or 1
        running = len(subscription.pump.at_work())
        unbegun = held.open - running - waiting
        occupied = running > (subscription.workers - 1) * size or unbegun > subscription.workers * size
        occupied |= subscription.pump.template_is_occupied
        consumer.occupied &= occupied
        consumer.make_room(waiting)
        # Messages begin in their order, so those that have not are the newest.
        if not occupied or unbegun <= held.last_tag() - old or consumer.paused or not self._may_ask():
            return
        ready, consumers = await self.queue_counts()
        if consumers > 1 and not ready and not consumer.busy and not consumer.paused:
            consumer.occupied = True
            consumer.shrink(partial(self._give_back, held))

    # -- with a single active consumer

    @property
    def _can_be_displaced(self) -> bool:
        connection = self._supervisor.current
        if connection is None or connection.server_version < ACTIVE_BY_PRIORITY:
            return False
        return self._plan.is_single_active_quorum

    @property
    def _is_displaced(self) -> bool:
        return self._passed_over > 1  # a single answer may count a message that is just being delivered

    async def _look_for_displacement(self, held: UnsettledDeliveries, earlier_tag: int) -> None:
        """Set `must_leave` if the queue waits for retries in this process. `earlier_tag`: the last one a look ago."""
        if held.last_tag() != earlier_tag or not held.open or held.consumer.is_full():
            self._silent_looks = 0
            self._passed_over = 0
            return
        self._silent_looks += 1
        if self._silent_looks < _DISPLACED or not self._has_retries():
            return

        self._silent_looks = 0
        ready, _ = await self.queue_counts()
        if ready and held.last_tag() == earlier_tag:
            self._passed_over += 1
        else:
            self._passed_over = 0
        if self._is_displaced and self._may_return(held):
            self.must_leave = True
            self._wake()

    def _has_retries(self) -> bool:
        """Return whether messages wait here or run again. All others are settled soon, without a further delivery."""
        pump = self._subscription.pump
        waiting, _ = pump.held
        return waiting > 0 or any(delivery.attempt > 1 for delivery in pump.at_work())

    def _may_return(self, held: UnsettledDeliveries) -> bool:
        limit = self._plan.arguments.get("x-delivery-limit")
        if self._plan.declare != "declare" or not isinstance(limit, int):
            return held.most_returns == 0
        return held.most_returns + _SPARED < limit

    # -- with an order

    async def _ask_for_room(self, held: UnsettledDeliveries, most: int) -> None:
        window = self._window
        if self._notebook is None or self.wider or window.wider(0, most) <= window.size or not self._may_ask():
            return
        ready, consumers = await self.queue_counts()
        limit = self._plan.arguments.get("x-delivery-limit")
        # Each consumer's new channel counts as a delivery of these messages.
        if ready and (not isinstance(limit, int) or held.most_returns + consumers + _SPARED <= limit):
            self.wider = window.wider(ready, most)
            self._wake()

    async def agree(self, possible: bool) -> bool:
        """Store the larger prefetch if a new channel is `possible` now. Return whether to open it."""
        wider = self.wider
        self.wider = 0
        if possible and wider and self._notebook is not None:
            self._notebook.put(_PREFETCH, Note(wider, pause=math.inf))
            if await self._notebook.store():
                text = "%s: waiting messages fill its prefetch of %d; it starts again with %d"
                log.info(text, self._plan.where, self._window.size, wider)
                self._window.agreed = wider
                return True
            self._notebook.put(_PREFETCH, Note(self._window.agreed, pause=math.inf))
        self._asks_at = asyncio.get_running_loop().time() + _REST
        return False

    def is_behind(self, notes: Mapping[str, Note]) -> bool:
        """Return whether another process has stored a larger prefetch than this one knows of."""
        window = self._window
        if self._notebook is None or _PREFETCH not in notes or notes[_PREFETCH].count <= window.agreed:
            return False
        window.agreed = notes[_PREFETCH].count
        return window.agreed > window.size

    async def missed_a_growth(self) -> bool:
        """After a consumer has started, return whether one with a larger prefetch may have started before it."""
        if self._notebook is None:
            return False
        await self.read_agreement()
        return self._window.agreed > self._window.size

    async def read_agreement(self) -> None:
        """Before a channel is opened, find the largest prefetch of all consumers, and store ours if it is that one."""
        window = self._window
        notebook = self._notebook
        if notebook is None:
            return
        notes = await notebook.read()
        if not window.agreed and _PREFETCH in notes and notes[_PREFETCH].count > window.size:
            ready, consumers = await self.queue_counts()
            if not consumers and ready <= window.size:
                notebook.remove(_PREFETCH)
            notes = await notebook.read()  # again, because a consumer that was counted may have removed it
        self.is_behind(notes)
        window.agreed = max(window.agreed, window.size)
        if _PREFETCH not in notes or notes[_PREFETCH].count < window.agreed:
            notebook.put(_PREFETCH, Note(window.agreed, pause=math.inf))
            await notebook.store()
