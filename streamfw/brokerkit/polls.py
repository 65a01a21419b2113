"""The pause between two polls of a table: short while polls find new messages, and `poll` while the table is idle."""

from __future__ import annotations

import math
import random
from typing import Final

_FASTER: Final = 5  # times as many polls as for an idle table, at most
_SHORTEST: Final = 0.05  # seconds, unless `poll` is shorter


class Polls:
    """Paces the polls of one reader. Messages that came with a wake-up do not count, because they needed no poll."""

    def __init__(self, poll: float) -> None:
        self._longest = poll
        self._shortest = max(poll / _FASTER, _SHORTEST)
        self._found_at = -math.inf

    def found(self, now: float) -> None:
        """Note that a poll has found new messages."""
        self._found_at = now

    def pause(self, now: float) -> float:
        """Return the seconds until the next poll. They grow with the silence, and jitter keeps processes apart."""
        silence = now - self._found_at
        wanted = max(self._shortest, silence / _FASTER)
        return min(wanted, self._longest) * random.uniform(1.0, 1.3)
