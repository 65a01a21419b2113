"""Shares the `workers` of a template among its subscriptions.

Theory of operation
    Each subscription has its own pump, and a `CrewMember` that asks the crew before a handler begins. A member stands
    in the line once, however many of its messages wait. A free worker goes to the subscription with the fewest running
    handlers, and among equals to the one that has waited longest. So neither many nor slow messages starve the others.
"""

from __future__ import annotations

import math
import time
from collections import Counter
from heapq import nsmallest
from itertools import islice
from typing import Final, Protocol

from streamfw.contracts.slot import Slot

from .fetch_line import FetchLine

_HORIZON: Final = 0.1  # seconds of work to fetch ahead
_WEIGHT: Final = 0.1  # of the latest call in the mean duration
_SHORTEST: Final = 1e-5  # seconds that a call counts at least
_LONGEST: Final = 1.0  # and at most, so that the mean soon forgets a single slow call
_OCCUPIED: Final = 0.3  # seconds; longer than the pause between two questions of a source, so that it sees each end


class Member(Protocol):
    """A subscription; `crew_member` describes the methods."""

    @property
    def waiting_calls(self) -> int: ...

    def slots(self) -> list[Slot]: ...

    def offer_turn(self) -> None: ...


class Crew:
    """At most `size` handlers run at the same time. `free` more may begin."""

    def __init__(self, size: int) -> None:
        self.free = size
        self.fetches = FetchLine(size, self.has_room)
        self._running = Counter[Member]()
        self._line: dict[Member, None] = {}
        self._size = size
        self._last_begin = -math.inf
        self._last_end = -math.inf
        self._mean_duration: float | None = None

    def ask(self, member: Member) -> bool:
        """Join the line, and return whether it is this member's turn."""
        self._line[member] = None
        return len(self._line) <= self.free or member in self._next()

    def withdraw(self, member: Member) -> None:
        """Leave the line."""
        if member in self._line:
            del self._line[member]
            self._wake()

    def begin(self, member: Member) -> None:
        """Use the turn for one handler."""
        self.free -= 1
        self._last_begin = time.monotonic()
        self._running[member] += 1
        self.withdraw(member)

    def end(self, member: Member) -> None:
        """Note that a handler has ended."""
        self.free += 1
        self._last_end = time.monotonic()
        self._running[member] -= 1
        if not self._running[member]:
            del self._running[member]
        self._wake()

    def running_of(self, member: Member) -> int:
        """Return the number of a member's running handlers."""
        return self._running.get(member, 0)

    @property
    def is_occupied(self) -> bool:
        """Whether all workers are busy, and no handler has ended for a moment."""
        return not self.free and time.monotonic() > self._last_end + _OCCUPIED

    def slots(self) -> list[Slot]:
        """Return the worker tasks of all subscriptions that have running handlers. Thread-safe."""
        return [slot for member in list(self._running) for slot in member.slots()]

    def note_duration(self, seconds: float) -> None:
        """Note for how long a call has had its worker."""
        seconds = min(seconds, _LONGEST)
        if self._mean_duration is None:
            self._mean_duration = seconds
        self._mean_duration += _WEIGHT * (seconds - self._mean_duration)

    @property
    def ahead(self) -> int:
        """The number of calls to fetch ahead. It follows from their duration, because their rate falls with small
        fetches, and would keep those small."""
        if self._mean_duration is None:
            return 0
        all_busy_for = 0.0 if self.free else time.monotonic() - self._last_begin
        duration = max(self._mean_duration, all_busy_for, _SHORTEST)
        return max(0, int(self._size * _HORIZON / duration) - self._size)

    def has_room(self) -> bool:
        """Return whether the messages of a further call may be fetched; see `fetch_line`."""
        return self.room(at_least=0) > 0

    def room(self, at_least: int) -> int:
        """Return how many further calls fit, which may be negative. A long line is counted only down to `at_least`."""
        room = self.free + self.ahead
        for member in self._line:
            room -= member.waiting_calls
            if room <= at_least:
                return at_least
        return room

    def _next(self) -> list[Member]:
        if not self.free:
            return []
        # This many include enough members without a handler, so the rest of a long line need not be searched.
        head = islice(self._line, self.free + len(self._running))
        return nsmallest(self.free, head, key=self.running_of)

    def _wake(self) -> None:
        for member in self._next():
            member.offer_turn()
