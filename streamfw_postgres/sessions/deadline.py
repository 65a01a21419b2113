"""A time limit for the server that does not blame it for a blocked event loop."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

_LATE = 0.25  # seconds by which a timer is late only if the loop was blocked, or the process suspended
_EXTENSIONS = 3


class Deadline:
    """Calls `expired` after `seconds`. If the loop was blocked then, the answer may wait in the socket, so the time
    begins again, a few times at most."""

    __slots__ = ("_expired", "_seconds", "_timer")

    def __init__(self, seconds: float, expired: Callable[[], None]) -> None:
        self._seconds = seconds
        self._expired = expired
        self._start(_EXTENSIONS)

    def _start(self, extensions: int) -> None:
        due = time.monotonic() + self._seconds
        self._timer = asyncio.get_running_loop().call_later(self._seconds, self._fire, due, extensions)

    def _fire(self, due: float, extensions: int) -> None:
        if extensions and time.monotonic() > due + _LATE:
            self._start(extensions - 1)
        else:
            self._expired()

    def cancel(self) -> None:
        """Stop the timer."""
        self._timer.cancel()
