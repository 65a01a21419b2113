"""Renews the leases of a source's rows, in one statement; `term` has the times.

A row that could not be renewed is either locked and still ours (a handler's transaction, or another session), or lost.
If a lease ends by our clock, the row is lost as well, because another process may have it.

An outage that outlasts the leases is often one of all processes. So a row whose handler has begun stays open, and is
renewed afterwards if it still has our token. Each process that has seen such an outage waits for those renewals before
it claims. A row in a lane cannot stay, because its handler would overlap another one if only we were cut off.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Sequence
from typing import Generic

from streamfw.broker import Delivery, PumpControl
from streamfw.brokerkit.leases.keeping import keep_renewing
from streamfw.brokerkit.trouble import Trouble
from streamfw.contracts.supervisor import Pause, Supervisor
from streamfw.errors import BrokerError

from .rows import Claim, HeldLeases, OpenRows, Row
from .term import RENEW_AFTER, VALID_FOR, grace_of, longest_silence, retry_pause


class Outage:
    """Tells until when claims wait after a long outage: `grace_until`, by the monotonic clock."""

    def __init__(self, term: float) -> None:
        self._term = term
        self._since = math.inf
        self.grace_until = -math.inf
        self.needs_probe = False
        """Whether a shared request has failed, so that the source has to reach the server before its next claim."""

    def failed(self, sent: float) -> None:
        """Note that a request has failed. The outage counts from when it was `sent`, whatever its timeout was."""
        self._since = min(self._since, sent)

    def ended(self) -> None:
        """Note that the server was reached."""
        self.answered(self._since)
        self._since = math.inf

    def probed(self) -> None:
        """Note that the source itself has reached the server."""
        self.needs_probe = False
        self.ended()

    def answered(self, sent: float) -> None:
        """Note an answer, which may be all that shows an outage. Half a term is long: it may have begun earlier."""
        now = time.monotonic()
        if now - sent > self._term / 2:
            self.grace_until = now + grace_of(self._term)


class Renewer(Generic[Row]):
    """Renews open rows for `lease` seconds, their term. `lost` is called with lost deliveries, which are already
    marked. `look` is called at least every `turn` seconds while there are any, and has to call `lose_lapsed`."""

    def __init__(
        self,
        table: HeldLeases[Row],
        out: OpenRows[Row],
        lease: float,
        lost: Callable[[Sequence[Row]], None],
        look: Callable[[], None],
    ) -> None:
        self._table = table
        self._out = out
        self._lease = lease
        self._lost = lost
        self._look = look
        self.trouble = Trouble(table.log, "renewing leases")
        self.outage = Outage(lease)
        self.lapsed: list[Row] = []
        """Rows that stay open during an outage, although their leases have ended."""
        self.settling: Callable[[], Sequence[Delivery]] = tuple
        """Returns the deliveries whose outcomes are being written."""
        self._margin = (1 - VALID_FOR) * lease
        self.turn = max(0.1, lease / 10)
        self._valid_until = math.inf
        self._looked_at = time.monotonic()
        self._sent = math.inf  # when the renewal that is under way began
        self._tasks = Supervisor()

    def start(self, owner: Supervisor) -> None:
        """Start."""
        self._look()
        tasks = owner.child()
        self._tasks = tasks
        keep_renewing(tasks, "leases", self._renewing, self._lease, self.trouble)
        tasks.repeat("watching leases", self._watch, retry=retry_pause(self._lease))

    async def close(self) -> None:
        """Stop renewing."""
        await self._tasks.close()

    def check(self) -> None:
        """Look before a claim if no timer has, because the source was idle or the event loop blocked."""
        if not self._out.rows:
            self._looked_at = time.monotonic()
        if time.monotonic() > self._valid_until:
            self._look()

    def warn_if_late(self, source: object) -> None:
        """Log if the last look is much too long ago."""
        if (gap := time.monotonic() - self._looked_at) > 3 * self.turn and self._out.rows:
            text = (
                "%r: the event loop was blocked, or the process suspended, for %.1f s; the watchdog names the handler"
            )
            self._table.log.warning(text, source, gap)

    def lose_lapsed(self, pump: PumpControl, by_lease: bool = True, until: float = math.inf) -> None:
        """Lose rows whose lease has ended by our clock. The pump may start the rest for two turns, or `until`."""
        # Not loop time, which uvloop does not update within an iteration.
        now = time.monotonic()
        self._looked_at = now
        if by_lease:
            self._lose_overdue(pump, now + self._margin)
            until = min(until, self._out.soonest(after=now + self._margin) - self._margin)
        self._valid_until = min(now + 2 * self.turn, until)
        pump.claims_valid_for(self._valid_until - now, self._look)

    def _lose_overdue(self, pump: PumpControl, by: float) -> None:
        overdue = self._out.overdue(by)
        self.lapsed = []
        if overdue and (self.trouble.text or self._is_slow):
            queued = set(map(id, pump.not_yet_begun()))
            stay = set(map(id, (*pump.at_work(), *self.settling()))) - queued
            self.lapsed = [row for row in overdue if row.lane is None and id(row) in stay]
            overdue = [row for row in overdue if row.lane is not None or id(row) not in stay]
        if overdue:
            self._lost(self._out.lose(overdue))

    @property
    def _is_slow(self) -> bool:
        """Whether a renewal is under way, and the next one is due already."""
        return time.monotonic() - self._sent > RENEW_AFTER * self._lease

    async def _any_rows(self) -> None:
        if not self._out.rows:
            self._out.added.clear()
            await self._out.added.wait()

    async def _renewing(self) -> Pause:
        pause = RENEW_AFTER * self._lease
        if not self._out.rows and not self.trouble.text:
            await self._any_rows()
            return pause
        sent = time.monotonic()
        self._sent = sent
        try:
            has_all = await self.renew()
            if self._is_slow:  # by our clock, the new leases count from before the wait
                has_all = await self.renew()
        except BrokerError:
            self.outage.failed(sent)
            raise
        finally:
            self._sent = math.inf
        self.outage.answered(sent)
        self.outage.ended()
        now = time.monotonic()
        due = self._out.soonest(after=now + self._lease - pause) - self._lease + pause
        return min(pause if has_all else pause / 2, due - now)

    async def renew(self) -> bool:
        """Renew the leases that are due, and those that are half-way there. Return False if some rows may be locked."""
        sent = asyncio.get_running_loop().time()
        old = self._ending_before(sent + (1 - RENEW_AFTER / 2) * self._lease)
        if not old and not self.trouble.text:  # otherwise the rows were lost in an outage, which may still last
            return True
        renewed = await self._table.renew(old)
        claims = {token: Claim(token, sent + self._lease) for token in {d.claim.token for d in old}}
        for delivery in old:
            if delivery.id in renewed:
                delivery.claim = claims[delivery.claim.token]
        missing = [d for d in old if d.id not in renewed and self._out.rows.get(d.id) is d]
        if not missing:
            return True
        return await self._lose_unless_locked(missing)

    def _ending_before(self, deadline: float) -> list[Row]:
        """Return the rows that need a lease beyond `deadline`, and lack it."""
        held = self._out.held
        return [d for d in self._out.rows.values() if d.claim.leased and d.claim.until < deadline and d.id not in held]

    async def _lose_unless_locked(self, missing: Sequence[Row]) -> bool:
        """Lose the rows that a renewal has missed, unless they still have our token. Return False if some may."""
        held = self._out.held
        try:
            async with asyncio.timeout(longest_silence(self._lease)):
                ours = await self._table.ours(missing)
        except TimeoutError:  # `ours` waits for settlements, whose connections may stay silent for longer than a term
            return False
        lost = [d for d in missing if d.id not in ours and d.id not in held and self._out.rows.get(d.id) is d]
        if lost:
            self._lost(self._out.lose(lost))
        return not any(d.id in ours for d in missing)

    async def _watch(self) -> None:
        """Look for lapsed leases in a separate task, because a renewal may hang on a dead connection for longer than a
        lease."""
        await self._any_rows()
        left = self._valid_until - time.monotonic()
        await asyncio.sleep(min(self.turn, left) if left > 0 else self.turn)
        self._look()
