"""Estimates the time of the store that keeps the records of jobs, without a query for each reading.

A store writes when a job was created and when it ended, and a worker writes when it started. Durations are only true if
all three come from one clock.
"""

from __future__ import annotations

import asyncio
import time
from typing import Final

_TOLERANCE_SECONDS: Final = 0.05  # by which two clocks may differ and count as the same


class StoreClock:
    """Follows the last reading of the store's clock with the clock of the running event loop, which does not jump."""

    def __init__(self) -> None:
        self.loop_time = asyncio.get_running_loop().time
        self._offset = time.time() - self.loop_time()  # the store's time minus the loop's
        self._uncertainty = 0.0  # seconds: half of the last round trip

    def record(self, store_time: float, requested_at: float) -> None:
        """Record a reading of the store's clock that has just arrived.

        `requested_at` is the `loop_time` before the request.
        """
        self._uncertainty = (self.loop_time() - requested_at) / 2
        self._offset = store_time - requested_at - self._uncertainty

    def now(self) -> float:
        """Return the store's time. If this machine's clock agrees with it, that is the more exact one."""
        estimate = self.loop_time() + self._offset
        local_time = time.time()
        return local_time if abs(estimate - local_time) <= self._uncertainty + _TOLERANCE_SECONDS else estimate
