"""The pace of background readings.

Theory of operation
    Pages never read queues themselves. They show the last reading of a `Watcher`, and tell it that they want more. It
    runs until no page has asked for `pace.IDLE` seconds. So the load does not depend on the number of viewers. One that
    `records` goes on, but looks only every `UNSEEN` seconds.

    Counting a large table is expensive, so `Pace` lets a watcher rest `REST` times as long as a reading takes.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
import time
from abc import ABC, abstractmethod
from contextlib import suppress
from typing import Final

from streamfw.contracts.supervisor import Supervisor, rest
from streamfw.errors import StreamError
from streamfw.util.pace import Pace

logger = logging.getLogger("streamfw")

UNSEEN: Final = 30.0
SPAN: Final = 600.0  # seconds that small charts show
REST: Final = 200  # Postgres may count with three processes, which then use 1.5 % of a core
_AT_FIRST: Final = 60.0  # the longest rest until there are three readings to compare
_WARM_UP: Final = 0.1  # seconds of a first reading that may be imports and prepared statements


class Watcher(ABC):
    """Reads something in the background, at most every `interval` seconds, while pages want it or it `records`.
    `began`: when it started to."""

    def __init__(self, interval: float) -> None:
        self.interval = interval
        self.records = False
        self.began = 0.0
        # The shortest of three readings counts, because one that has waited for a lock must not stop the charts.
        self._pace = Pace(REST, compared=3, longest_at_first=_AT_FIRST, warm_up=_WARM_UP)
        self._task: asyncio.Task[None] | None = None
        self._tasks = Supervisor()
        self._hurry = asyncio.Event()
        self._has_read = asyncio.Event()
        self._wake = asyncio.Event()

    @abstractmethod
    async def _run(self) -> None:
        """Read and `_pause` in turns, while it is `watched`."""

    @property
    def viewed(self) -> bool:
        """Whether a page has asked lately."""
        return self._pace.is_wanted

    @property
    def watched(self) -> bool:
        """True if reading goes on."""
        return self.records or self.viewed

    def start(self) -> None:
        """Start reading, or continue."""
        if self._task is None or self._task.done():
            self._hurry = asyncio.Event()
            self._has_read = asyncio.Event()
            self._wake = asyncio.Event()
            self.began = time.time()
            self._task = contextvars.Context().run(self._tasks.spawn, "reading for the dashboard", self._run())

    def want(self) -> None:
        """Note a viewer. The first one ends a long pause."""
        if not self.viewed:
            self._has_read.clear()
            self._wake.set()
        self._pace.want()
        self.start()

    def hurry(self) -> None:
        """Read again at once, after a change."""
        self.want()
        self._has_read.clear()
        self._hurry.set()
        self._wake.set()

    async def ready(self, patience: float) -> None:
        """Wait a little for the first reading, or for the one after `hurry`."""
        if not self._has_read.is_set():
            with suppress(TimeoutError):
                await asyncio.wait_for(self._has_read.wait(), patience)

    async def close(self) -> None:
        """Stop reading."""
        await self._tasks.cancel()

    async def _pause(self) -> bool:
        """Wait for the next reading. Return whether `hurry` has ended the pause."""
        if not self._hurry.is_set():
            self._has_read.set()
        await rest(self.interval if self.viewed else max(self.interval, UNSEEN), self._wake)
        hurried = self._hurry.is_set()
        self._hurry.clear()
        self._wake.clear()
        return hurried


def reason_of(error: Exception) -> str:
    """Return an error for a page. The text of an unexpected one may contain a password, so only the log gets it."""
    if isinstance(error, StreamError):
        return str(error)
    if isinstance(error, TimeoutError):
        return "no answer in time"
    if isinstance(error, OSError) and error.strerror:
        return error.strerror
    logger.warning("the dashboard could not read or change something", exc_info=error)
    return f"{type(error).__name__}; see the log of the dashboard"
