"""Drains a subscriber. The handler of ``on_dead_letter=`` goes last, because its subscriber's drain can make letters.

A call that the deadline cancels is repeated later, and may pay a refund twice. So letters begin only in the first half
of the time that is left. The stop of an app is stricter, because a kill follows it, perhaps long before the deadline.
So a backlog of older letters gets only its first second.

Another process may take the letters, so only the broker knows whether some are left. Counting is slow, so the broker is
asked only if this process has made or fetched a letter.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from contextlib import suppress
from typing import Final, NamedTuple

from streamfw.broker import Connection
from streamfw.contracts.administration import Administration
from streamfw.engine.assembly.built import Built, BuiltSubscriber
from streamfw.engine.runtime.pump import GRACE, Pump
from streamfw.engine.runtime.state.plan import Counters
from streamfw.errors import StreamError

logger = logging.getLogger("streamfw")
_LOOK: Final = 0.05  # seconds between two looks at a pump
_ANSWER: Final = 3.0  # seconds for one count
_ARRIVAL: Final = 10.0  # seconds for a due letter to arrive; Kafka rebalances when the subscriber has left
_BEHIND_RETRY: Final = 1.0  # the same while a retry waits in this process, which the broker may count as due
_FOR_OLDER: Final = 1.0  # seconds from the stop of an app in which older letters may begin
_REMAIN: Final = (
    "%s has ended, but dead letters still wait at %r: %s gets them, and `dlq list` shows them, only when this "
    "subscriber runs again, or in another process"
)


class _Backlog(NamedTuple):
    due: int
    delayed: int = 0


async def drain(
    subscriber: BuiltSubscriber,
    built: Built,
    connections: Mapping[str, Connection],
    app_stop: asyncio.Event,
    deadline: float,
    leave_threads: bool = False,
) -> None:
    """Drain the subscriber's pump, as `Pump.drain` describes. `app_stop` is set when the whole app drains."""
    pump = subscriber.pump
    failing = subscriber.letters_of
    if failing is not None and not subscriber.paused:
        letters = _LastLetters(subscriber, failing, connections[subscriber.broker])
        try:
            await letters.handle(app_stop, deadline)
        finally:
            await pump.drain(deadline, leave_threads)
        await letters.warn_of_rest(deadline + GRACE)
        return

    await pump.drain(deadline, leave_threads)
    if pump.counters.dead and not subscriber.paused:  # A paused letter handler has no drain in which it could warn.
        for handler in [one for one in built.subscribers if one.letters_of is subscriber and one.paused]:
            await _LastLetters(handler, subscriber, connections[subscriber.broker]).warn_of_rest(deadline)


class _LastLetters:
    """Keeps a letter handler running after its `failing` subscriber has begun to drain."""

    def __init__(self, handler: BuiltSubscriber, failing: BuiltSubscriber, connection: Connection) -> None:
        self._handler = handler
        self._failing = failing
        self._connection = connection
        self._pump: Pump = handler.pump
        self._clock = asyncio.get_running_loop().time
        self._made_before: int = failing.pump.counters.dead

    async def handle(self, app_stop: asyncio.Event, deadline: float) -> None:
        """Return when no further letter should begin, because of the deadline or of the app's stop."""
        tasks = [
            asyncio.create_task(self._wait_for_letters(deadline)),
            asyncio.create_task(self._limit_calls_of_stop(app_stop)),
        ]
        try:
            ended, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            ended.pop().result()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    async def _wait_for_letters(self, deadline: float) -> None:
        """Return when the letters are handled, or time is short. An idle handler waits for its subscriber to the end.

        A failing one does not wait. It may need something that stops with the app, and would use up its attempts.
        """
        halfway = (self._clock() + deadline) / 2
        earlier_retries = self._pump.counters.retried
        while self._subscriber_runs() and self._pump.counters.retried == earlier_retries:
            if self._clock() > (halfway if self._is_busy() else deadline):
                return
            await asyncio.sleep(_LOOK)
        if self._has_had_letters():
            with suppress(TimeoutError):
                await asyncio.wait_for(self._work_off(), (deadline - self._clock()) / 2)

    async def warn_of_rest(self, deadline: float) -> None:
        """Warn if letters remain after both drains."""
        while self._subscriber_runs() and self._clock() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(_LOOK)
        if self._has_had_letters() and (self._pump.retries.waiting() or any(await self._count())):
            d = self._handler.declaration
            logger.warning(_REMAIN, self._failing.declaration.where, d.name, d.handler_name)

    async def _work_off(self) -> None:
        """Allow one call for each letter that is due now. Further letters and retries must not prolong the drain."""
        pump = self._pump
        due = (await self._count()).due + pump.in_flight
        calls = self._calls()
        goal = calls + max(due, self._own_letters())
        idle_since = self._clock()
        empty_counts = 0  # It takes two, because a letter may be on its way to this process.
        while pump.state == "live" and calls < goal:
            idle = self._clock() - idle_since
            await asyncio.sleep(max(_LOOK, idle / 4))
            if self._is_busy() or self._calls() != calls:
                calls = self._calls()
                idle_since = self._clock()
                empty_counts = 0
            elif empty_counts == 2 or idle > (_BEHIND_RETRY if pump.lanes.retries else _ARRIVAL):
                return
            else:
                empty_counts = 0 if (await self._count()).due else empty_counts + 1

    async def _limit_calls_of_stop(self, app_stop: asyncio.Event) -> None:
        """After `_FOR_OLDER`, allow one call for each letter that this drain has made. Return when none can follow."""
        await app_stop.wait()
        pump = self._pump
        was_busy = self._is_busy()
        await asyncio.sleep(_FOR_OLDER)
        pump.pause()
        await pump.until_quiet()
        if was_busy and not await self._new_letter_comes_first():
            return

        earlier_calls = self._calls()
        while True:
            begun = self._calls() - earlier_calls + pump.worker_pool.at_work
            if begun < self._made_in_drain():
                pump.resume()
            elif self._subscriber_runs():
                pump.pause()
            else:
                return
            await asyncio.sleep(_LOOK)

    async def _new_letter_comes_first(self) -> bool:
        """Wait for this drain's first letter. Return False if it makes none, or if older letters are ahead of it."""
        while self._subscriber_runs() and not self._made_in_drain():  # noqa: ASYNC110
            await asyncio.sleep(_LOOK)
        if not self._made_in_drain():
            return False
        with suppress(StreamError):  # Kafka counts a letter that is done until its offset is committed.
            await self._pump.source.flush(self._clock() + _ANSWER)
        return (await self._count()).due <= self._made_in_drain()

    def _made_in_drain(self) -> int:
        made: int = self._failing.pump.counters.dead
        return made - self._made_before

    def _subscriber_runs(self) -> bool:
        return self._failing.pump.state in ("live", "draining")

    def _is_busy(self) -> bool:
        return self._pump.in_flight > len(self._pump.lanes.retries)

    def _has_had_letters(self) -> bool:
        return bool(self._own_letters() or self._pump.counters.fetched)

    def _calls(self) -> int:
        return _passed_on(self._pump.counters) + self._pump.counters.retried

    async def _count(self) -> _Backlog:
        own = self._handler.subscription
        if isinstance(self._connection, Administration):
            with suppress(StreamError, TimeoutError):
                for queue in await asyncio.wait_for(self._connection.queues([own]), _ANSWER):
                    if (queue.name, queue.group) == (own.name, own.group) and queue.waiting is not None:
                        return _Backlog(queue.waiting + (queue.in_work or 0), queue.delayed or 0)
        return _Backlog(due=self._own_letters())

    def _own_letters(self) -> int:
        """Count the letters that this process has made and not passed on."""
        made = self._failing.earlier.dead + self._failing.pump.counters.dead
        passed_on = _passed_on(self._handler.earlier) + _passed_on(self._pump.counters)
        return max(0, made - passed_on)


def _passed_on(counters: Counters) -> int:
    return counters.acked + counters.dropped + counters.dead
