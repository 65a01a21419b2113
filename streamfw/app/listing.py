"""Keeps the report of this process in its database. `streamfw.observe.presence` reads it.

The row only informs. So its task has a supervisor of its own, whose errors reach neither health nor a subscriber.
"""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections.abc import Callable, Container, Mapping
from typing import Final

from msgspec.structs import replace

from streamfw.broker import Connection, Health
from streamfw.contracts.store.processes import ProcessStore
from streamfw.contracts.supervisor import DONE, Pause, Supervisor
from streamfw.engine.assembly.built import Built
from streamfw.errors import BrokerError, BrokerRefused
from streamfw.observe.diagnosis import WITHHELD
from streamfw.observe.health import health_of
from streamfw.observe.http.activity import Activity, SubscriberActivity, activity_of
from streamfw.observe.http.reports import Report
from streamfw.observe.presence import Row
from streamfw.observe.snapshot import AppSnapshot, SubscriberSnapshot
from streamfw.util.addresses import same_broker

logger = logging.getLogger("streamfw")
EVERY = 5.0  # seconds between two reports
LOOK = 1.0  # seconds between two looks for a new phase or pause, which need no snapshot
REFUSED = 15.0  # seconds between two attempts without the table or the right
_REMOVING: Final = 1.5  # seconds that the end of a process waits for its database


def keeper_of(built: Built) -> str | None:
    """Return the broker that keeps the row: the first database with a subscriber of the user, or else the store."""
    if not built.declared():
        return None
    names = [one.broker for one in sorted(built.declared(), key=lambda one: one.internal)]
    return next((name for name in (*names, built.store) if name and built.brokers[name].offers(ProcessStore)), None)


class Listing:
    """Writes the row into the broker `keeper` until `close`. A program that ends within `LOOK` writes nothing."""

    def __init__(
        self,
        built: Built,
        keeper: str,
        connection: Callable[[str], Connection],
        snapshot: Callable[[], AppSnapshot],
        phase: Callable[[], str],
    ) -> None:
        self._built = built
        self._phase = phase
        self._keeper = keeper
        self._connection = connection
        self._snapshot = snapshot
        address = built.brokers[keeper].address()
        self._local = frozenset(
            name for name, broker in built.brokers.items() if same_broker(broker.address(), address)
        )
        self._previous = Activity()
        self._news: tuple[str, list[int]] | None = None
        self._due = 0.0
        self._may_have_row = False
        self._has_warned = False
        self._is_closing = False
        self._wake = asyncio.Event()
        self._tasks = Supervisor()
        self._tasks.repeat("listing this process", self._step, LOOK, first=LOOK, retry=LOOK, wake=self._wake)

    async def close(self) -> None:
        """Remove the row. The writing task does that, because a cancelled write could arrive after the removal."""
        self._is_closing = True
        self._wake.set()
        try:
            if self._may_have_row:
                await self._tasks.wait(_REMOVING)
        finally:
            await self._tasks.close(_REMOVING)

    async def _step(self) -> Pause:
        is_last = self._is_closing
        pause = LOOK
        try:
            await self._write()
        except BrokerRefused as error:
            pause = REFUSED
            if not self._has_warned:
                self._has_warned = True
                logger.warning("`streamfw status` and the dashboard cannot list this process: %s", error)
        except BrokerError as error:  # the subscribers report an outage
            logger.debug("the report of this process was not stored: %s", error)
        return DONE if is_last else pause

    async def _write(self) -> None:
        news = self._phase(), [id(one) for one in self._built.subscribers if one.paused]
        is_due = news != self._news or time.monotonic() >= self._due
        if not is_due and not self._is_closing:
            return

        app = self._snapshot()
        store = ProcessStore.of(self._connection(self._keeper))
        if self._is_closing or not self._may_have_row:  # the first call removes the rows of killed processes
            await store.note_process(app.run_id, None)
            self._may_have_row = True
        if self._is_closing:
            return

        due = time.monotonic() + EVERY - LOOK / 2
        app = _without_foreign_text(app, self._local)
        activity = _with_rates(activity_of(app), self._previous)
        report = Report(os.getpid(), True, health_of(app), [], activity)
        await store.note_process(app.run_id, Row(app.name, self._local, report).encoded())
        self._previous = activity
        self._news = news
        self._due = due


def _with_rates(now: Activity, previous: Activity) -> Activity:
    """Add the rates, so that one reading of the row shows them."""
    seconds = (now.uptime or 0.0) - (previous.uptime or 0.0)
    earlier = {(one.handler, one.broker, one.name, one.group): one.counters for one in previous.subscribers}
    subscribers: list[SubscriberActivity] = []
    for one in now.subscribers:
        before = earlier.get((one.handler, one.broker, one.name, one.group), {})
        if not before and previous.subscribers:  # a paused subscriber reports no counters
            before = one.counters
        handled = _rate(before, one.counters, seconds, "acked")
        failed = _rate(before, one.counters, seconds, "retried", "dead")
        subscribers.append(replace(one, handled_rate=handled, failed_rate=failed))
    return replace(now, subscribers=tuple(subscribers))


def _rate(before: Mapping[str, int], now: Mapping[str, int], seconds: float, *counters: str) -> float:
    growth = sum(now.get(name, 0) - before.get(name, 0) for name in counters)
    return round(growth / seconds, 3) if growth > 0 and seconds > 0 else 0.0


def _without_foreign_text(app: AppSnapshot, local: Container[str]) -> AppSnapshot:
    """Remove all text that may have the ids, keys or errors of another broker's messages."""
    return replace(
        app,
        failure=app.failure and WITHHELD,
        subscribers=tuple(one if one.broker in local else _only_state(one) for one in app.subscribers),
        brokers=tuple(replace(one, health=_without_detail(one.health)) for one in app.brokers),
        components=tuple(replace(one, health=_without_detail(one.health)) for one in app.components),
    )


def _without_detail(health: Health) -> Health:
    return Health(health.ok, "" if health.ok else WITHHELD, health.state)


def _only_state(one: SubscriberSnapshot) -> SubscriberSnapshot:
    found = one.diagnosis
    reason = WITHHELD
    if found.ok and not (found.suspect or found.fails_all):
        if found.state in ("idle", "standby", "paused"):
            reason = found.reason
        elif found.state in ("working", "busy"):
            reason = f"{one.gauges['busy']} of {one.gauges['workers']} workers are busy"
    diagnosis = replace(found, reason=reason, failing=False)
    handlers = tuple(replace(handler, message_ids=()) for handler in one.handlers)
    return replace(one, diagnosis=diagnosis, health=_without_detail(one.health), retries=(), handlers=handlers)
