"""One process in a leader election, which makes a message cost the same however many replicas wait for it.

Theory of operation
    The back end elects a *leader* among the processes with the same subscriptions. While there is one, the others
    *stand by*: they answer no wake-ups, and only their polls find what the leader has left. Without one, all answer.

    A process watches itself while it has messages. For `CALM` seconds it cannot lead if

    - its handlers fail. It stands by, so that the others get the messages.
    - it is *strained*: a subscriber has no idle worker, or handlers compute. It answers wake-ups beside the leader.

    So handlers that strain every process leave no leader. The election is only a hint, and two leaders just cost more.
"""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections.abc import Collection
from typing import Protocol

from streamfw.broker import Subscription

# Seconds after a trouble, and after the last change of the subscriptions.
CALM = 5.0
JOINS_AFTER = 1.0
# Seconds between two looks at the subscribers that have messages.
SAMPLE = 0.015
_SAMPLE_IF_STRAINED = 0.1
# Samples with the same messages that strain. It takes more of them while the process only waits for the server,
# because the claims of further processes would slow that down even more.
_SAMPLES = 3
_SERVER_SAMPLES = 21
COMPUTING = 0.1  # seconds in a row that strain, if the process uses most of a core or its timers are late


class Member(Protocol):
    """A source whose messages any process may claim."""

    subscription: Subscription
    candidate: Candidate | None

    def wake(self, after: float = 0.0, rescan: bool = False) -> None:
        """Look for messages."""

    def occupied(self) -> float | None:
        """Return None if it could begin a message now. Otherwise the time of its last claim, or -1 for a backlog."""

    def has_room(self) -> bool:
        """Return whether a claimed message would begin at once."""

    def has_messages(self) -> bool:
        """Return whether it has claimed messages that are not settled."""

    def keeps_failing(self) -> bool:
        """See `Failures.are_many`."""


class Candidate:
    """One connection's candidacy. `changed` is set when the back end has to look at it. Times are monotonic."""

    def __init__(self) -> None:
        self.members: dict[Member, str] = {}  # with what each reads
        self.changed = asyncio.Event()
        self.stands_by = False
        self.has_others = False
        self.joins_at = 0.0
        self.fit_at = 0.0
        self._strained_until = 0.0
        self._computing = 0.0
        self._watched: dict[Member, tuple[float | None, int]] = {}
        self._timer: asyncio.TimerHandle | None = None

    @property
    def name(self) -> int:
        """62 bits that are the same in all processes with these subscriptions. Earlier releases compute them alike."""
        return int.from_bytes(hashlib.sha256(f"turns {sorted(self.members.values())}".encode()).digest()[:8]) >> 2

    @property
    def asleep(self) -> Collection[Member]:
        """The sources that wake-ups from other processes must pass over."""
        return self.members if self.stands_by else ()

    def add(self, member: Member, where: str) -> None:
        """Add a source. `where` tells apart equal subscriptions that read different rows."""
        one = member.subscription
        self.members[member] = repr((where, one.name, one.group, one.source))
        member.candidate = self
        self.leave()

    def discard(self, member: Member) -> None:
        """Remove a source."""
        if self.members.pop(member, None):
            self.leave()

    def leave(self) -> None:
        """Leave the election: answer wake-ups from now on, and join again after `JOINS_AFTER` seconds."""
        self.joins_at = time.monotonic() + JOINS_AFTER
        self.seen(another_leads=False, has_others=False)
        self.changed.set()

    def seen(self, another_leads: bool, has_others: bool) -> None:
        """Note what the back end has found."""
        asleep = self.asleep
        had_others = self.has_others
        self.has_others = has_others
        self.stands_by = another_leads and time.monotonic() >= max(self._strained_until, self.joins_at)
        for member in asleep if not self.stands_by else ():
            member.wake(rescan=True)
        for member in self.members if not had_others else ():
            self.watch(member)

    def watch(self, member: Member) -> None:
        """Note that a source may have got messages."""
        if self.has_others:
            self._watched.setdefault(member, (None, 0))
            if self._timer is None:
                now = time.monotonic()
                pause = _SAMPLE_IF_STRAINED if now < self._strained_until else SAMPLE
                cpu = time.process_time()
                self._timer = asyncio.get_running_loop().call_later(pause, self._sample, now, pause, cpu)

    def _sample(self, began: float, pause: float, cpu: float) -> None:
        watched = self._watched
        self._watched = {}
        self._timer = None
        seconds = time.monotonic() - began
        computes = seconds > pause + 2 * SAMPLE or time.process_time() - cpu > 0.6 * seconds
        self._computing = self._computing + seconds if computes else 0.0
        if self._computing >= COMPUTING:
            self._give_way(strained=True)
        for member, (before, times) in watched.items():
            if member in self.members:
                self._look_at(member, before, times)
        if self._timer is None:
            self._computing = 0.0

    def _look_at(self, member: Member, before: float | None, times: int) -> None:
        if member.keeps_failing():
            self._give_way(strained=False)
        if (now := member.occupied()) is not None:
            times = (times if now == before else 0) + (1 if member.has_room() else _SERVER_SAMPLES // _SAMPLES)
            self._watched[member] = now, times
            if times >= _SERVER_SAMPLES:
                if now >= 0 and time.monotonic() >= self._strained_until:
                    member.subscription.pump.give_back_unbegun()
                self._give_way(strained=True)
        if now is not None or member.has_messages():
            self.watch(member)

    def _give_way(self, strained: bool) -> None:
        now = time.monotonic()
        if now >= self.fit_at or (strained and self.stands_by):
            self.changed.set()
        self.fit_at = now + CALM
        if strained:
            self._strained_until = self.fit_at
            self.seen(another_leads=False, has_others=self.has_others)
