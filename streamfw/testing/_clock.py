"""A virtual clock for asyncio's event loops.

Theory of operation
    `loop.time` is replaced on the loop object by real time plus an offset. A larger offset makes timers due. Outside of
    `standing`, time flows normally. Inside, it stands still, and moves only with `move_to` and `move_past`, from one
    timer to the next. The code that a timer runs takes no time. So retries after 1, 2 and 4 s all happen within 7 s.

    asyncio may call a timer early, by its clock's resolution, and sums of floats are inexact. Code that was called too
    early sets another timer for the rest. With a standing clock this would repeat for ever. So the clock moves slightly
    past each timer.

    A loop's time never goes back. The offset stays after the clock is given up, because timers may still be set.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Any

from streamfw.errors import Unsupported
from streamfw.util.clock import SHIFTS

SLACK = 1e-6
"""Seconds by which a timer may be late, because sums of floats are inexact."""


def real_time() -> float:
    """Return monotonic seconds. They also pass while freezegun has replaced `time.monotonic`."""
    if hasattr(time, "CLOCK_MONOTONIC"):
        return time.clock_gettime(time.CLOCK_MONOTONIC)
    return time.monotonic()


class VirtualClock:
    """The clock of one loop. `of` returns it, and `give_up` ends one use."""

    def __init__(self, loop: asyncio.BaseEventLoop) -> None:
        self._loop = loop
        self._real: Callable[[], float] = loop.time
        self._resolution: float = getattr(loop, "_clock_resolution", 0.0)
        self._offset = 0.0
        self._first_offset = 0.0
        self._standing: float | None = None
        self._users = 0

    @classmethod
    def of(cls, loop: asyncio.AbstractEventLoop) -> VirtualClock | None:
        """Return the clock of `loop`, installed if needed. None if the loop has its own time (uvloop)."""
        clock = getattr(loop.time, "__self__", None)
        if not isinstance(clock, cls):
            if not isinstance(loop, asyncio.BaseEventLoop) or not hasattr(loop, "_scheduled"):
                return None
            clock = cls(loop)
            vars(loop)["time"] = clock.time
        if not clock._users:
            clock._first_offset = clock._offset
            SHIFTS.append(clock._shift)
        clock._users += 1
        return clock

    def give_up(self) -> None:
        """End one use. After the last one, a clock that never moved is removed."""
        self._users -= 1
        if not self._users:
            SHIFTS.remove(self._shift)
        if not self._users and not self._offset:
            vars(self._loop).pop("time", None)

    def _shift(self) -> float:
        return (self._offset if self._standing is None else self._standing - self._real()) - self._first_offset

    def time(self) -> float:
        """The loop's time in seconds."""
        return self._real() + self._offset if self._standing is None else self._standing

    @property
    def stands(self) -> bool:
        return self._standing is not None

    @contextmanager
    def standing(self) -> Generator[None, None, None]:
        """Let time stand still. Raises `Unsupported` if it already does, because only one caller can move it."""
        if self._standing is not None:
            raise Unsupported("advance() is under way already: await one before the next")
        self._standing = self.time()
        try:
            yield
        finally:
            self._offset = self._standing - self._real()
            self._standing = None

    def move_to(self, when: float) -> None:
        """Set the time to `when`, but never back."""
        assert self._standing is not None, "only a standing clock is moved"
        self._standing = max(self._standing, when)

    def move_past(self, when: float) -> float:
        """Move slightly past `when`, so that no timer is early. Return the difference."""
        margin = max(2 * self._resolution, 8 * math.ulp(when))
        before = self.time()
        self.move_to(when + margin)
        return self.time() - max(before, when)

    def _timers(self) -> list[asyncio.TimerHandle]:
        scheduled: list[asyncio.TimerHandle] = getattr(self._loop, "_scheduled")  # noqa: B009 - asyncio shows it nowhere
        return [timer for timer in scheduled if not timer.cancelled()]

    def next_timer(self, ignored: Callable[[Any], bool]) -> float | None:
        """Return when the earliest timer is due, without those whose callback is `ignored`. None: there is none."""
        return min((t.when() for t in self._timers() if not ignored(getattr(t, "_callback", None))), default=None)

    def sleepers(self) -> set[int]:
        """Return the ids of the futures that timers will resolve, such as those of `asyncio.sleep`."""
        return {id(argument) for timer in self._timers() for argument in getattr(timer, "_args", None) or ()}
