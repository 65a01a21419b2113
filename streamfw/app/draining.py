"""Drains a subscriber. The handler of ``on_dead_letter=`` goes last, because its subscriber's drain can make letters.

Another process may take those letters, so only the broker knows whether some are left. Counting is slow. So the broker
is asked only if this process has made or handled a letter, and has none in work.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from contextlib import suppress
from typing import Final, NamedTuple

from streamfw.broker import Connection
from streamfw.contracts.administration import Administration
from streamfw.engine.assembly.built import BuiltSubscriber
from streamfw.errors import StreamError

__all__ = ["drain"]

logger = logging.getLogger("streamfw")
_LOOK: Final = 0.05  # seconds between two looks at a pump
_ANSWER: Final = 3.0  # seconds for one count
_ARRIVAL: Final = 10.0  # seconds for a due letter to arrive; Kafka rebalances when the subscriber has left
_BEHIND_RETRY: Final = 1.0  # the same while a retry waits in this process, which the broker may count as due
_REMAIN: Final = (
    "%s has ended, but dead letters still wait at %r: %s gets them, and `dlq list` shows them, only when this "
    "subscriber runs again, or in another process"
)


class _Backlog(NamedTuple):
    due: int
    delayed: int = 0


async def drain(
    subscriber: BuiltSubscriber, connections: Mapping[str, Connection], deadline: float, leave_threads: bool = False
) -> None:
    """See `Pump.drain`."""
    pump = subscriber.pump
    failing = subscriber.letters_of
    try:
        if failing is not None and not subscriber.paused and pump.state == "live":
            await _LastLetters(subscriber, failing, connections[subscriber.broker]).handle(deadline)
    finally:
        await pump.drain(deadline, leave_threads)


class _LastLetters:
    """Keeps a letter handler running after its `failing` subscriber has begun to drain."""

    def __init__(self, handler: BuiltSubscriber, failing: BuiltSubscriber, connection: Connection) -> None:
        self._handler = handler
        self._failing = failing
        self._connection = connection
        self._pump = handler.pump

    async def handle(self, deadline: float) -> None:
        """Return when no letter is due, or at the deadline. Warn if some remain."""
        try:
            async with asyncio.timeout_at(deadline):
                while self._failing.pump.state in ("live", "draining"):  # noqa: ASYNC110
                    await asyncio.sleep(_LOOK)
                if not self._estimate().due and not self._pump.counters.fetched:
                    return
                backlog = await self._work_off()
        except TimeoutError:
            backlog = self._estimate()
        if any(backlog) or self._pump.in_flight or self._pump.retries.waiting():
            d = self._handler.declaration
            logger.warning(_REMAIN, self._failing.declaration.where, d.name, d.handler_name)

    async def _work_off(self) -> _Backlog:
        """Wait for two counts in a row without a due letter, because one may be on its way to this process."""
        pump = self._pump
        clock = asyncio.get_running_loop().time
        fetched = pump.counters.fetched
        idle_since = clock()
        empty_counts = 0
        backlog = self._estimate()
        while pump.state == "live":
            idle = clock() - idle_since
            if pump.in_flight > len(pump.lanes.retries) or pump.counters.fetched != fetched:
                fetched = pump.counters.fetched
                idle_since = clock()
                empty_counts = 0
            elif empty_counts == 2 or idle > (_BEHIND_RETRY if pump.lanes.retries else _ARRIVAL):
                break
            else:
                backlog = await self._count()
                empty_counts = 0 if backlog.due else empty_counts + 1
            await asyncio.sleep(max(_LOOK, idle / 4))
        return backlog

    async def _count(self) -> _Backlog:
        own = self._handler.subscription
        if isinstance(self._connection, Administration):
            with suppress(StreamError, TimeoutError):
                for queue in await asyncio.wait_for(self._connection.queues([own]), _ANSWER):
                    if (queue.name, queue.group) == (own.name, own.group) and queue.waiting is not None:
                        return _Backlog(queue.waiting + (queue.in_work or 0), queue.delayed or 0)
        return self._estimate()

    def _estimate(self) -> _Backlog:
        """Count the letters that this process has made and not passed on."""
        made = self._failing.earlier.dead + self._failing.pump.counters.dead
        runs = (self._handler.earlier, self._pump.counters)
        passed_on = sum(counters.acked + counters.dropped + counters.dead for counters in runs)
        return _Backlog(max(0, made - passed_on))
