"""Publishes the firings of an app's schedules.

Theory of operation
    A schedule is a queue with one subscriber, and a firing is a message in it. The broker stores when the schedule
    fired last. Every process of the app waits for the next time. Then it publishes the firing and moves that time in
    one step, if no other process has moved it. So each firing is published once, whatever process dies when.

    The wall clock decides, because a time of day is meant. It is read again at least once per minute. A test with a
    virtual clock moves it too.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from typing import Final

import msgspec

from streamfw.broker import Health
from streamfw.brokerkit.backoff import backoff
from streamfw.brokerkit.trouble import Trouble
from streamfw.component import Component, RunningApp
from streamfw.contracts.store.schedules import ScheduleStore
from streamfw.errors import BrokerError
from streamfw.message import CONTENT_TYPE, DUE, JOB, Headers, Outgoing
from streamfw.util.clock import wall_time

from .pauses import Reader, is_paused
from .runs import note_run
from .schedule import Schedule

logger = logging.getLogger("streamfw")
_LOOK: Final = 60.0  # seconds until the wall clock is read again
_PAUSED: Final = 2.0  # seconds between two looks whether a pause has ended
_ON_TIME: Final = 60.0  # seconds by which a firing may be late and not count as missed
_CHANGED: Final = (
    "%s has changed from %r to %r, and counts from now. If these are two apps, they take each other's firings: give "
    "each its own App(name=)"
)
_HEADERS: Final = Headers({CONTENT_TYPE: "application/json"})


class Scheduled(msgspec.Struct, frozen=True):
    """A schedule, the name of its queue, its broker, and its function."""

    name: str
    broker: str
    schedule: Schedule
    handler: Callable[..., object]


class Scheduler(Component):
    """One per app with schedules. `readers`: the subscribers, by their broker and queue."""

    name = "schedules"

    def __init__(self, scheduled: list[Scheduled], readers: Mapping[tuple[str, str], Reader]) -> None:
        self._readers = readers
        self._scheduled = scheduled
        self._next: dict[str, float] = {}
        self._ending = asyncio.Event()
        self._skew = 0.0
        self._troubles = {one.name: Trouble(logger, one.name) for one in scheduled}
        self._skipping: set[str] = set()

    async def begin(self, app: RunningApp) -> None:
        """See `Component.begin`."""
        self._app = app
        self._ending = asyncio.Event()
        self._skew = asyncio.get_running_loop().time() - time.monotonic()
        await asyncio.gather(*map(self._define, self._scheduled))

    async def _define(self, one: Scheduled) -> None:
        rule = " ".join(one.schedule.name.split())
        store = ScheduleStore.of(self._app.connection(one.broker))
        if earlier := await store.define_schedule(one.name, rule, self.now()):
            logger.warning(_CHANGED, one.name, earlier, rule)

    async def run(self) -> None:
        """See `Component.run`."""
        try:
            async with asyncio.TaskGroup() as tasks:
                for one in self._scheduled:
                    tasks.create_task(self._fire_for_ever(one), name="streamfw firing a schedule")
        except ExceptionGroup as errors:
            first = errors.exceptions[0]
            raise first from first.__cause__

    def health(self) -> Health:
        """See `Component.health`."""
        reasons = [text for trouble in self._troubles.values() if (text := trouble.text)]
        return Health(False, reasons[0]) if reasons else Health(True)

    def stop(self) -> None:
        """See `Component.stop`."""
        self._ending.set()

    def gauges(self) -> dict[str, float]:
        """The seconds until the next firing of each schedule."""
        now = time.time()
        return {f"{name.replace('.', '_').replace('-', '_')}_due_in": due - now for name, due in self._next.items()}

    def now(self) -> float:
        """Return the time of day, which a virtual clock of the event loop has moved."""
        return time.time() + asyncio.get_running_loop().time() - time.monotonic() - self._skew

    async def _fire_for_ever(self, one: Scheduled) -> None:
        attempts = 0
        reader = self._readers[one.broker, one.name]
        while not self._ending.is_set():
            try:
                last = await ScheduleStore.of(self._app.connection(one.broker)).fired(one.name, self.now())
                due = one.schedule.after(last)
                self._next[one.name] = due
                now = self.now()  # before the look at the pause, which says nothing about a later time
                if due > now:
                    self._troubles[one.name].worked()
                    while (left := due - self.now()) > 0 and not self._ending.is_set():
                        await self._sleep(min(left, _LOOK))
                elif await is_paused(one.schedule, reader, self._app.connection(one.broker)):
                    await self._sleep(_PAUSED)
                else:
                    await self._fire(one, last, now)
                attempts = 0
                self._troubles[one.name].worked()
            except BrokerError as error:
                if not error.transient:
                    raise
                self._troubles[one.name].failed(error)
                attempts += 1
                await self._sleep(min(backoff(attempts), 5.0))

    async def _fire(self, one: Scheduled, last: float, now: float) -> None:
        due = one.schedule.between(last, now)
        if one.schedule.missed != "all":
            wanted = due[-1:]
            if one.schedule.missed == "skip" and due and due[-1] < now - _ON_TIME:
                wanted = []
        else:
            wanted = due
        if wanted and one.schedule.overlap == "skip" and await self._overlaps(one, last):
            wanted = []
        if due:
            messages = [_firing(one, moment) for moment in wanted]
            store = ScheduleStore.of(self._app.connection(one.broker))
            if await store.fire(one.name, last, due[-1], messages) and messages:
                await note_run(store, one.name)

    async def _overlaps(self, one: Scheduled, last: float) -> bool:
        """Return whether an earlier firing is unfinished. The first of several such cases in a row is logged."""
        connection = self._app.connection(one.broker)
        if not await ScheduleStore.of(connection).has_unfinished(one.name):
            self._skipping.discard(one.name)
            return False
        if one.name not in self._skipping and await ScheduleStore.of(connection).fired(one.name, last) == last:
            self._skipping.add(one.name)
            logger.info("%s: firings are skipped until the last one has ended", one.name)
        return True

    async def _sleep(self, seconds: float) -> None:
        try:
            async with asyncio.timeout(seconds):
                await self._ending.wait()
        except TimeoutError:
            pass


async def fire_now(one: Scheduled, store: ScheduleStore, is_job: bool = False) -> str | None:
    """Publish a firing outside of the schedule. Return its message id, or None if `overlap` leaves it out.
    `is_job`: its subscriber is to record it, even if regular firings have no records."""
    while True:
        last = await store.fired(one.name, wall_time())
        if one.schedule.overlap == "skip" and await store.has_unfinished(one.name):
            return None
        # The stored time moves slightly, so that a process which has made the same check meanwhile must repeat it.
        firing = _firing(one, wall_time())
        if is_job:
            firing.headers = firing.headers.merged({JOB: "1"})
        if await store.fire(one.name, last, last + 1e-6, [firing]):
            await note_run(store, one.name)
            return firing.message_id


def _firing(one: Scheduled, moment: float) -> Outgoing:
    identity = f"{one.name}@{datetime.fromtimestamp(moment, UTC).isoformat()}"
    body = msgspec.json.encode(one.schedule.local(moment).isoformat())
    return Outgoing(name=one.name, body=body, message_id=identity, headers=_HEADERS.merged({DUE: f"{moment:.3f}"}))
