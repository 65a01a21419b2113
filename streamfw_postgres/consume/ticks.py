"""Sends the ticks of a source, when `timing` says so.

A tick scans the queue from its start, and so passes its dead rows. There are many while a transaction is open for long
somewhere on the server. If scans take long, they move to another connection, where they get at most a twentieth of the
time, and claims do not wait for them. The tick itself then only looks for due rows and new ones, which is always fast.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

import asyncpg

from streamfw.brokerkit.trouble import Trouble
from streamfw.contracts.supervisor import DONE, Pause, Supervisor
from streamfw.errors import BrokerError
from streamfw_postgres.sessions.shared import SharedConnection

from .claiming import Claimer
from .timing import ClaimTiming, Tick

log = logging.getLogger("streamfw.postgres")
# Seconds that a tick may take. After some slower ones in a row, or one that is much slower, scans move away.
_SLOW = 0.02
_MOST_SLOW = 3
_UNSEEN = 1.0  # seconds without a new scan, after which each tick is followed by a claim
_LONGEST_REST = 30.0  # seconds between two scans


class Ticks:
    """The ticks of one source. `background`: the other connection. `answered` is called when it has an answer."""

    def __init__(
        self,
        claimer: Claimer,
        timing: ClaimTiming,
        poll: float,
        background: SharedConnection,
        answered: Callable[[], None],
        owner: Supervisor,
    ) -> None:
        self._claimer = claimer
        self._timing = timing
        self._poll = poll
        self._background = background
        self._answered = answered
        self._slow = 0
        self._scanning = owner.child()
        self._scanned: asyncpg.Record | None = None
        self._scan_at = 0.0
        self._scan_began = 0.0
        self._took = 0.0
        self._trouble = Trouble(log, "looking for messages that came back")

    @property
    def scans_quickly(self) -> bool:
        """False while scans run in the background."""
        return self._slow < _MOST_SLOW

    def scan_was_short(self) -> None:
        """Note that a claim has met few dead rows. So slow ticks were those of a busy machine."""
        self._slow = 0

    async def send_if_due(self) -> bool:
        """Tick, and use the answer of a scan, between two claims. Return True if that counts as an empty claim."""
        tick = self._timing.begin_tick()
        is_empty = tick is not None and await self._send(tick)
        if (scanned := self._scanned) is not None:
            self._scanned = None
            self._timing.scanned(await self._claimer.ticked(scanned))
        return is_empty

    async def _send(self, tick: Tick) -> bool:
        scans = self.scans_quickly
        if not scans and not self._scanning.tasks and tick.began >= self._scan_at:
            self._scanning.repeat("walking over the queue", self._scan)
            self._scan_began = tick.began
        try:
            row = await (self._claimer.look() if scans else self._claimer.due())
            took = self._claimer.took
            found = await self._claimer.ticked(row)
        except BaseException:
            self._timing.tick_failed(tick)
            raise
        if scans:
            slow = int(took / _SLOW)
            self._slow = self._slow + slow if slow else 0
        elif tick.began >= self._scan_began + _UNSEEN:
            self._timing.want_claim()
        may_idle = scans and self.scans_quickly and not self._claimer.has_open_rows
        return self._timing.tick_ended(tick, found, took, may_idle)

    async def _scan(self) -> Pause:
        loop = asyncio.get_running_loop()
        try:
            self._scanned = await self._claimer.look(self._background)
            self._trouble.worked()
        except BrokerError as error:
            self._trouble.failed(error)
            self._took = 0.0
        took = self._background.took
        self._scan_at = loop.time() + max(self._poll, min(20 * took, 20 * self._took, _LONGEST_REST))
        self._took = took
        if took < _SLOW:
            self._slow = 0
        self._answered()
        return DONE
