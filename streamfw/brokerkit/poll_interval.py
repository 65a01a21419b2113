"""The delay between two polls of a table: short while polls find new messages, and `poll` while the table is idle."""

from __future__ import annotations

import math
import random
from typing import Final

_MAX_SPEEDUP: Final = 5  # times as many polls as for an idle table, at most
_MIN_INTERVAL_SECONDS: Final = 0.05  # seconds, unless `poll` is shorter


class PollInterval:
    """Paces the polls of one reader. Messages that came with a wake-up do not count, because they needed no poll."""

    def __init__(self, poll: float) -> None:
        self._max_seconds = poll
        self._min_seconds = max(poll / _MAX_SPEEDUP, _MIN_INTERVAL_SECONDS)
        self._found_at = -math.inf

    def record_hit(self, now: float) -> None:
        """Record that a poll has found new messages."""
        self._found_at = now

    def next_delay(self, now: float) -> float:
        """Return the seconds until the next poll.

        They grow with the time since the last hit, and jitter keeps processes apart.
        """
        idle_seconds = now - self._found_at
        interval = max(self._min_seconds, idle_seconds / _MAX_SPEEDUP)
        return min(interval, self._max_seconds) * random.uniform(1.0, 1.3)
