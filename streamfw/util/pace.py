"""The pace of a measurement that runs in the background, such as counting the messages in a queue."""

from __future__ import annotations

import math
import time
from collections import deque
from typing import Final

# Values count as wanted for this many seconds after a read. A browser lets a hidden tab ask only once a minute.
IDLE: Final = 90.0
# The longest rest, in seconds. An outage also makes a measurement slow, and alerts need recent values after it.
LONGEST: Final = 600.0


class Pace:
    """Tells whether anybody wants the values of a measurement, and how long to rest after measuring. Does no I/O.

    A rest lasts `factor` times as long as the measurement took, and at most `LONGEST` seconds. So measuring a large
    table loads the server no more than measuring a small one.

    A measurement may also be slow by chance, for example behind a lock. Three options keep that from causing a long
    rest. The shortest of the last `compared` measurements counts. Until there are that many, a rest lasts at most
    `longest_at_first` seconds. And `warm_up` seconds of the first measurement do not count.
    """

    def __init__(
        self, factor: float = 0.0, *, compared: int = 1, longest_at_first: float = LONGEST, warm_up: float = 0.0
    ) -> None:
        self._factor = factor
        self._longest_at_first = longest_at_first
        self._warm_up = warm_up
        self._durations: deque[float] = deque(maxlen=compared)
        self._wanted_at = -math.inf

    def want(self) -> None:
        """Note that somebody reads the values. Thread-safe."""
        self._wanted_at = time.monotonic()

    @property
    def is_wanted(self) -> bool:
        """Whether somebody has read the values within the last `IDLE` seconds. Thread-safe."""
        return time.monotonic() - self._wanted_at < IDLE

    def rest_after(self, seconds: float) -> float:
        """Return the seconds to rest after a measurement that took `seconds`."""
        if not self._durations:
            seconds = max(0.0, seconds - self._warm_up)
        self._durations.append(seconds)
        longest = LONGEST if len(self._durations) == self._durations.maxlen else self._longest_at_first
        return min(min(self._durations) * self._factor, longest)
