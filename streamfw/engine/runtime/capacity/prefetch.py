"""Adaptive size of a subscriber's prefetch.

Theory of operation
    The size of a fetch matters more than anything else in the loop: 13.5 us per message with 1, and 0.9 us with 100. So
    it starts large. Then it follows the number of *finished* messages: the workers' own, and a tenth of a second of
    work in addition. So slow handlers keep no messages that another process could begin. The rate of fetches is no
    measure, because more room causes more fetches (measured: 16 times too many). `most` and the byte budget are upper
    limits.

    A larger buffer is filled in halves. One half is fetched while the workers use the other.

    Messages that wait for a retry, and those parked behind them, do not count against the size, because one blocked key
    must not stop the others. They count against the bytes, because they use memory.
"""

from __future__ import annotations

__all__ = ["Prefetch"]

HORIZON = 0.1  # seconds of work to fetch ahead
STILL = 0.15  # seconds without a finished message until handlers count as slow
TOO_LONG = 0.5  # seconds that a message may wait here while another process might be idle
INTERVAL = 0.05  # seconds between two measurements; shorter ones are noise


class Prefetch:
    """The target size. `fixed` is the user's ``prefetch=``, and disables the adaption."""

    __slots__ = ("_at_work", "_before", "_fixed", "_looked", "_most", "_rate", "_start", "average", "max_bytes", "size")

    def __init__(self, at_work: int, start: int, most: int, max_bytes: int, fixed: int | None) -> None:
        """`at_work`: how many messages all workers have at the same time."""
        self._at_work = at_work
        self._most = max(most, at_work)
        self._fixed = fixed is not None
        self._rate = 0.0  # recently finished messages per second
        self.size = max(fixed if fixed is not None else min(start, self._most), 1 if self._fixed else at_work)
        self.max_bytes = max_bytes
        self.average = 0.0  # recent size of a body in bytes
        self._start = self.size
        self._looked: float | None = None
        self._before = 0

    def saw(self, count: int, size: int) -> None:
        """Note a fetch of `count` messages with `size` bytes together. The average grows at once and shrinks slowly, to
        protect the memory."""
        mean = size / count
        self.average = mean if mean > self.average else self.average * 0.9 + mean * 0.1

    @property
    def step(self) -> int:
        """Measure only every n-th body. All are measured if the byte budget may matter. Otherwise a sample is enough,
        because a source keeps each fetch within the budget."""
        return 8 if 0 < self.average * self.size * 8 < self.max_bytes else 1

    def due(self, taken: int, now: float) -> bool:
        """Return whether to adapt now: after an interval, or when the workers took as many messages as there is room
        for."""
        if self._fixed:
            return False
        return self._looked is None or now - self._looked >= INTERVAL or taken - self._before >= self.size

    def adapt(self, finished: int, now: float, idle_worker: bool) -> None:
        """Set the size, when it is `due`. `finished`: total number of finished messages. `idle_worker`: a worker had
        nothing to do before this fetch."""
        before = self._before
        looked = self._looked
        self._before = finished
        self._looked = now
        if looked is None:
            return
        seconds = max(now - looked, 1e-6)
        self._rate = (finished - before) / seconds
        wanted = self._at_work + int(self._rate * HORIZON)
        if idle_worker:  # fetching limited the rate, not the workers
            wanted = max(wanted, self.size)
        elif finished > before or seconds < STILL:
            # Shrink by half at most, because a short pause of the process must not empty the buffer.
            wanted = max(wanted, self.size // 2)
        self.size = min(max(wanted, self._at_work), self.size * 2, self._most)

    def surplus(self, ready: int) -> int:
        """Return how many of the `ready` messages other processes could begin much earlier."""
        if self._fixed or ready <= self._rate * TOO_LONG:
            return 0
        return max(0, ready - (self.size - self._at_work))

    @property
    def nothing_ahead(self) -> bool:
        """Whether the handlers are so slow that no message is fetched ahead of the workers."""
        return self.size == self._at_work and not self._fixed

    @property
    def capacity(self) -> int:
        """The largest number of messages at a time, by count and bytes. At least one, however large it is."""
        if not self.average:
            return self.size
        return max(1, min(self.size, int(self.max_bytes / self.average)))

    @property
    def at_once(self) -> int:
        """The largest number of messages per fetch: the initial size, or half of the current one."""
        return self.size if self._fixed else max(self._start, self.size // 2)

    def room(self, active: int, held: int) -> int:
        """Return how many messages may be fetched now. `active`: in work or ready. `held`: waiting behind retries."""
        free = self.size - active
        if self.average:
            free = min(free, int(self.max_bytes / self.average) - active - held)
            if free <= 0 and active == 0 and held == 0:
                return 1  # one message may exceed the whole budget
        return free

    def bytes_left(self, count: int) -> int:
        """Return the byte budget that `count` messages leave: at least one byte, because a larger message comes
        alone."""
        return max(1, int(self.max_bytes - count * self.average))
