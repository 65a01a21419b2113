"""Gives all messages back if this process can begin none, as when it gets no connection for their transactions.

Theory of operation
    After `PATIENCE` seconds without a begun handler, the waiting messages are released without an attempt. The pump
    then rests, so that other processes take them, and *probes* with one message. If that cannot begin either, it goes
    back at the next look. The first begun handler ends the probing. If the codec is unavailable, the pump does not
    probe. After its rest, it fetches as usual for another `PATIENCE` seconds.

    Only a database's queue gets its messages back. Other servers may count each probe: RabbitMQ towards the queue's
    delivery limit, and NATS towards ``max_deliver``, after which it gives the message up.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable
from typing import Protocol, runtime_checkable

from streamfw.engine.runtime.flow import Flow
from streamfw.engine.runtime.state.life import Life
from streamfw.engine.runtime.state.plan import Plan
from streamfw.engine.runtime.state.troubles import OPENING
from streamfw.errors import CodecUnavailable
from streamfw.observe.logs import SubscriberLog

PATIENCE = 10.0  # seconds
REST = 3.0  # seconds between giving back and the next probe


@runtime_checkable
class _HasShare(Protocol):
    """A source that may own keys or permits, without which others cannot take its messages."""

    def leave_share(self, seconds: float) -> None:
        """Give up the share with its waiting messages, and take a new one after `seconds`."""


class Stranded:
    """Watches one pump. `give_back` releases its waiting messages."""

    def __init__(self, plan: Plan, life: Life, flow: Flow, give_back: Callable[[], None]) -> None:
        self._plan = plan
        self._life = life
        self._flow = flow
        self._room = flow.room
        self._give_back = give_back
        self._is_on_database = plan.capabilities.release and plan.capabilities.transactions
        self._since = math.inf
        self._ended = 0
        self._released = 0  # at the last rest; each failure to begin counts as a release
        self._timer: asyncio.TimerHandle | None = None

    def look(self) -> None:
        """Call it about once per second while the pump has messages."""
        if not self._is_on_database or self._life.stopping:
            return
        if self._has_begun():
            self._since = math.inf
            self._end_probing()
        elif OPENING in self._flow.troubles and self._flow.counters.released != self._released and self._room.in_flight:
            self._since = min(self._since, self._plan.clock())
            if self._plan.clock() - self._since >= PATIENCE and self._flow.worker_pool.shelf is None:
                self._rest()
        elif not self._room.is_probing:
            self._since = math.inf

    def _has_begun(self) -> bool:
        """Return whether a handler has ended since the last look, or has begun since the trouble did."""
        counters = self._flow.counters
        before = self._ended
        self._ended = counters.acked + counters.retried + counters.dropped + counters.dead
        if self._ended != before:
            return True
        return any(slot.busy and self._since < slot.started < math.inf for slot in self._flow.worker_pool.slots)

    def _waits_for_codec(self) -> bool:
        """A codec may lack the schema of only one message. As the probe, that message would keep all others out."""
        trouble = self._flow.troubles.get(OPENING)
        return trouble is not None and isinstance(trouble.__cause__, CodecUnavailable)

    def _rest(self) -> None:
        if not self._room.is_probing and not self._waits_for_codec():
            text = "no handler could begin for %g s: leaving the messages to other processes, and trying one at a time"
            SubscriberLog(self._plan.where, self._plan.subscription)(logging.WARNING, text, PATIENCE)
        self._room.is_probing = True
        self._room.block("stranded")
        self._give_back()
        self._released = self._flow.counters.released
        self._leave_share(REST)
        self._after_rest(self._probe)

    def _probe(self) -> None:
        if self._waits_for_codec():
            self._room.is_probing = False
            self._since = math.inf
        self._room.unblock("stranded")
        self._room.kept_before_probe = self._room.in_flight
        self._room.wake_fetcher()
        self._after_rest(self._forget_trouble)

    def _forget_trouble(self) -> None:
        if not self._room.in_flight:  # No message is left that could show a recovery.
            self._flow.troubles.pop(OPENING, None)

    def _end_probing(self) -> None:
        if self._room.is_probing:
            self._room.is_probing = False
            self._leave_share(0.0)
            self._probe()

    def _leave_share(self, seconds: float) -> None:
        if isinstance(self._life.source, _HasShare):
            self._life.source.leave_share(seconds)

    def _after_rest(self, step: Callable[[], None]) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(REST, step)
