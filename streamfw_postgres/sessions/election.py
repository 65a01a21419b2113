"""Elects the process that answers notifications, by advisory locks on the listening session. No statement waits.

Theory of operation
    The *leader* holds one lock, and its *successor* another. All candidates hold a shared lock, by which they know of
    each other. Each looks at these locks once per poll, and when a process that joins, leaves or takes over *calls* on
    a separate channel. The server releases the locks of a killed process, and ends a frozen one's session (`IDLE`).

    The successor takes over after about `TERM` seconds, or when the leader resigns. Terms differ in length, or periodic
    traffic would always meet the same process. One that has led lately lets the others go first.

    The server wakes every listening session of a database for each notification, whatever its channel. So under steady
    traffic the successor listens only for calls, and the rest do not listen at all. They look less often, unless their
    poll finds what the leader has left. A process with sources outside of the election always listens.

The leader resigns when it stops, or fails more than a fifth of its messages. The successor claims too while the leader
has no idle worker, blocks its event loop for 0.1 s, or waits 0.3 s for the server; see `Candidate`.
"""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Literal

from streamfw.brokerkit.leases.candidate import Candidate

from .dedicated import DedicatedConnection

IDLE = {"idle_session_timeout": "15s"}
# Seconds.
TERM = 10.0
_LATELY = 120.0
STEADY = 20  # notifications between two looks, from which a process listens less
_DEAF = 30.0  # seconds until it listens to all again, in case the traffic has ended
_SELDOM = 3  # polls between the looks of a process that does not listen

# Locks with two keys, because the advisory form has those with one. A session's own locks do not hinder it.
_LOOK = """select not pg_try_advisory_xact_lock_shared($1::int, $2::int),
  not pg_try_advisory_xact_lock_shared(~$1::int, $2::int), not pg_try_advisory_xact_lock($1::int, ~$2::int)"""
_JOIN = "select pg_advisory_unlock_all(), pg_advisory_lock_shared($1::int, ~$2::int), pg_notify($3, $4)"
_LEAVE = "select pg_advisory_unlock_all(), pg_notify($1, $2)"
_SUCCEED = "select where pg_try_advisory_lock(~$1::int, $2::int)"
_LEAD = """select pg_notify($3, $4), case when $5 then pg_advisory_unlock(~$1::int, $2::int) end
where pg_try_advisory_lock($1::int, $2::int)"""


def _keys(name: int) -> tuple[int, int]:
    """Return the two keys for the locks of an election."""
    return divmod(name, 2**31)


class LeaderElection:
    """Runs the election for one candidate. `channels`: those that it listens to, the one for calls first.

    `needs_all`: returns whether sources outside of the election need notifications. `missed` is called when some may
    have been missed.
    """

    def __init__(
        self,
        connection: DedicatedConnection,
        candidate: Candidate,
        channels: tuple[str, ...],
        poll: float,
        needs_all: Callable[[], bool],
        missed: Callable[[], None],
    ) -> None:
        self._connection = connection
        self._candidate = candidate
        self._poll = poll
        self._needs_all = needs_all
        self._missed = missed
        self._all = channels
        self.channels = channels
        self.place: Literal["leader", "successor"] | None = None
        self._name: int | None = None  # of the election that the server knows us in
        self._joined_at = 0.0
        self._look_at = 0.0
        self._successor_seen_at = 0.0
        self._deaf_until = 0.0
        self._term_ends = -math.inf
        self._heard = 0

    def heard(self, channel: str, payload: str, pid: int) -> None:
        """Note a notification."""
        if channel == self._all[0]:
            if payload == str(self._name) and pid != self._connection.pid:
                self._candidate.changed.set()
        elif self._candidate.stands_by:
            self._heard += 1
            if self._heard == STEADY and not self._needs_all():
                self._candidate.changed.set()

    async def step(self, seconds: float) -> None:
        """Wait for a change or the next look, at most `seconds`, and act on it. Raises `BrokerError`."""
        candidate = self._candidate
        with suppress(TimeoutError):
            async with asyncio.timeout(min(seconds, self._look_at - time.monotonic() + 0.001)):
                await candidate.changed.wait()
        if not candidate.changed.is_set() and time.monotonic() < self._look_at:
            return
        candidate.changed.clear()
        if self._name is not None and self._joined_at < candidate.joins_at:
            await self._connection.fetch(_LEAVE, self._all[0], str(self._name))
            self._name = None
            self.place = None
        if candidate.members and time.monotonic() >= candidate.joins_at:
            await self._listen(has_successor=await self._look())
        else:
            self._look_at = candidate.joins_at if candidate.members else math.inf
            await self._listen(has_successor=False)

    async def _look(self) -> bool:
        """Join, give up or take a place. Return whether another process is the successor."""
        candidate = self._candidate
        now = time.monotonic()
        is_new = self._name is None
        is_fit = now >= candidate.fit_at
        if self._name is None:
            self._name = candidate.name
            self._joined_at = now
            self._successor_seen_at = now
        name = self._name
        if is_new or (self.place is not None and not is_fit):
            await self._join_without_place(name)

        has_leader, has_successor, has_others = await self._connection.row(_LOOK, *_keys(name))
        if has_successor:
            self._successor_seen_at = now
            if self.place == "leader" and now >= self._term_ends:
                await self._join_without_place(name)
        elif is_fit:
            await self._move_up(name, has_leader, now)
        candidate.seen(has_leader, has_others or has_leader or has_successor)
        self._look_at = self._next_look(now)
        return bool(has_successor)

    async def _join_without_place(self, name: int) -> None:
        """Be in the election without a place, and call the others."""
        await self._connection.fetch(_JOIN, *_keys(name), self._all[0], str(name))
        self.place = None

    async def _move_up(self, name: int, has_leader: bool, now: float) -> None:
        """Try to take the best free place, while no other process is the successor."""
        if self.place != "leader" and not has_leader:
            if await self._connection.count(_LEAD, *_keys(name), self._all[0], str(name), self.place == "successor"):
                self.place = "leader"
                self._term_ends = now + TERM * random.uniform(0.5, 1.5)
        elif (
            self.place is None
            and not self._lets_others_go(now)
            and await self._connection.count(_SUCCEED, *_keys(name))
        ):
            self.place = "successor"
            self._candidate.changed.set()  # the leader may have left meanwhile

    def _lets_others_go(self, now: float) -> bool:
        has_led_lately = now < self._term_ends + _LATELY
        all_have_looked = now >= self._successor_seen_at + (_SELDOM + 1) * self._poll
        return has_led_lately and not all_have_looked

    def _next_look(self, now: float) -> float:
        usual = now + self._poll * random.uniform(0.8, 0.95) * (1 if self.channels else _SELDOM)
        if self.place != "leader":
            return usual
        return max(usual, self._term_ends) if self._candidate.has_others else math.inf

    async def _listen(self, has_successor: bool) -> None:
        heard = self._heard
        self._heard = 0
        wanted = self._all
        if heard >= STEADY and self.channels == self._all:
            self._deaf_until = time.monotonic() + _DEAF
        if self._candidate.stands_by and time.monotonic() < self._deaf_until and not self._needs_all():
            wanted = self._all[:1] if self.place or (self.channels and not has_successor) else ()
        if wanted != self.channels:
            script = "unlisten *;" + "".join(f"listen {one};" for one in wanted)
            await self._connection.run(lambda session: session.execute(script))
            if len(wanted) > len(self.channels):
                self._candidate.changed.set()  # for a call that it has missed
            self.channels = wanted
            if wanted == self._all:
                self._missed()
