"""Decides which subscriptions of a template may fetch, so that together they hold no more than one subscriber would.

Theory of operation
    The template has *room* for its free workers, and for the further calls that they can soon begin (`Crew.ahead`).
    Ready messages that wait for a worker use that room. Without room, a subscription waits in line before its next
    fetch. Each handler that ends calls the subscription with the fewest running handlers, and among equals the one
    whose last handler began earliest.

    A fetch reserves nothing, because that of an idle subscription lasts for ever. So if the room is still free after
    `pace`, twice as many subscriptions are called. For the same reason, fetches may bring more than fits. The room is
    then negative, and the subscriptions give the excess back.

    The first fetch of a subscription is paced too. After a restart, all of them would claim their backlogs at once.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from heapq import nsmallest
from itertools import islice
from typing import Final, Protocol

PACE: Final = 0.025  # seconds in which a called subscription usually gets its messages


class Waiter(Protocol):
    """A subscription that wants to fetch."""

    last_begin: float

    @property
    def running(self) -> int:
        """The number of its running handlers."""

    def call(self, for_free_worker: bool) -> None:
        """Allow one fetch. `for_free_worker`: the worker that has just become free is meant for this subscription."""


class FetchLine:
    """The line of one template."""

    def __init__(self, workers: int, has_room: Callable[[], bool]) -> None:
        self.pace = PACE
        self._workers = workers
        self._has_room = has_room
        self._line: dict[Waiter, None] = {}
        self._timer: asyncio.TimerHandle | None = None

    def __contains__(self, waiter: Waiter) -> bool:
        return waiter in self._line

    @property
    def has_waiters(self) -> bool:
        """Whether any subscription waits for room."""
        return bool(self._line)

    def ask(self, waiter: Waiter, is_first: bool) -> bool:
        """Return whether a subscription may fetch now. Otherwise it waits in the line."""
        if not is_first and not self._line and self._has_room():
            return True
        self._line[waiter] = None
        self.move_on()
        return waiter not in self._line

    def leave(self, waiter: Waiter) -> None:
        """Remove a subscription that ends."""
        self._line.pop(waiter, None)
        if not self._line and self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def note_end(self, is_slow: bool) -> None:
        """Note that a handler has ended. `is_slow`: nothing is fetched ahead."""
        if self._line and self._has_room():
            self._call(1, for_free_worker=is_slow)

    def move_on(self) -> None:
        """Use any free room, unless called subscriptions may be about to fill it."""
        if self._timer is None:
            self._call_more(1)

    def _call_more(self, count: int) -> None:
        self._timer = None
        if self._line and self._has_room():
            self._call(count, for_free_worker=False)

    def _call(self, count: int, for_free_worker: bool) -> None:
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(self.pace, self._call_more, 2 * count)
        head = islice(self._line, count + self._workers)  # no more than the workers have a running handler
        for waiter in nsmallest(count, head, key=lambda waiter: (waiter.running, waiter.last_begin)):
            del self._line[waiter]
            waiter.call(for_free_worker)
