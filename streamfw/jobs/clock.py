"""The time of a store, as a worker knows it.

A store writes when a job was created and when it ended, and a worker writes when it started. Durations are only true if
all three come from one clock.
"""

from __future__ import annotations

import asyncio
import time
from typing import Final

_AGREE: Final = 0.05  # seconds by which two clocks may differ and count as the same


class StoreClock:
    """Follows the last reading of the store's clock with the clock of the running event loop, which does not jump."""

    def __init__(self) -> None:
        self.ticks = asyncio.get_running_loop().time
        self._offset = time.time() - self.ticks()
        self._doubt = 0.0

    def note(self, store_time: float, asked: float) -> None:
        """Note an answer of the store that has just arrived. `asked`: the `ticks` before the question."""
        self._doubt = (self.ticks() - asked) / 2
        self._offset = store_time - asked - self._doubt

    def now(self) -> float:
        """Return the store's time. If this machine's clock agrees with it, that is the more exact one."""
        estimate = self.ticks() + self._offset
        own = time.time()
        return own if abs(estimate - own) <= self._doubt + _AGREE else estimate
