"""The state of one limit in one process."""

from __future__ import annotations

import math
from collections import deque

import msgspec

from streamfw.contracts.limits import Limit

__all__ = ["Gate", "Lease", "TimeSlice"]

SPARES = 30.0  # seconds after the last begin for which a process may keep unused permits


class Lease(msgspec.Struct):
    """The permits of one gate in a store.

    - `permits`: those that the store counts for this process, since `renewed_at`. `wanted`: more, for waiting workers.
    - `fresh`: one was granted or used since the last look for unused ones.
    - `waits`: the last request has left it without any. `contended`: other processes were waiting then.
    - `in_broker`: the store is the subscriber's own broker. Unused permits then stay until `spares_until`, but not
      before `scarce_until`.
    """

    permits: int = 0
    wanted: int = 1
    renewed_at: float = -math.inf
    fresh: bool = False
    waits: bool = False
    contended: bool = False
    in_broker: bool = False
    spares_until: float = -math.inf
    scarce_until: float = -math.inf

    def keeps_spares(self, now: float) -> bool:
        """Return whether unused permits stay with this process."""
        return self.in_broker and self.scarce_until <= now < self.spares_until


class TimeSlice(msgspec.Struct):
    """The time slice of one process at a rate.

    - `waits`: its last request was refused. `over`: another process waits, so the next request is left out.
    - `look_at`: when it looks for waiting processes again.
    """

    waits: bool = False
    over: bool = False
    look_at: float = -math.inf


class Gate:
    """One limit, of the whole subscriber or of one `key`. Times are those of the event loop.

    `count` is this process's share. For a stored rate, `reserved` handlers may begin until `reserved_until`, and the
    store is not asked again before `refused_until`. If the store also counts running handlers, `lease` has this
    process's permits. A rate at which processes take turns has a `time_slice`.
    """

    __slots__ = (
        "_running",
        "begins",
        "count",
        "key",
        "lease",
        "limit",
        "refused_until",
        "reserved",
        "reserved_until",
        "stored",
        "time_slice",
    )

    def __init__(self, limit: Limit, key: str | None = None, stored: bool = False) -> None:
        self.lease = Lease() if stored and limit.per is None else None
        self.limit = limit
        self.count = limit.count
        self.key = key
        self.stored = stored or limit.is_shared_rate
        self.time_slice: TimeSlice | None = None
        self._running = 0
        self.reserved = 0
        self.begins: deque[float] = deque()  # within the last `per` seconds
        self.reserved_until = -math.inf
        self.refused_until = -math.inf

    def pause(self, now: float) -> float:
        """Return the seconds until another handler may begin. Infinite: when one has ended, or with more permits."""
        if self.used(now) < self.count:
            if self.lease is not None and not self.needs_reservation(now):
                return 0.0
            return max(0.0, self.refused_until - now)
        if self.limit.per is None or not self.count:
            return math.inf
        return self.begins[-self.count] + self.limit.per - now

    def needs_reservation(self, now: float) -> bool:
        """Return whether the store must be asked before a handler begins."""
        if self.lease is not None:
            return self._running >= self.lease.permits or now >= self.reserved_until
        return not (self.reserved and now < self.reserved_until) and self.stored

    def begin(self, now: float) -> None:
        """Note that a handler begins."""
        if self.limit.per is None:
            self._running += 1
            if self.lease is not None:
                self.lease.fresh = True
                self.lease.spares_until = now + SPARES
        else:
            self.begins.append(now)
            self.reserved = max(0, self.reserved - 1)

    def end(self) -> None:
        """Note that a handler has ended."""
        if self.limit.per is None:
            self._running -= 1

    def used(self, now: float) -> int:
        """Return how much of the limit is in use."""
        if self.limit.per is None:
            return self._running
        while self.begins and self.begins[0] + self.limit.per <= now:
            self.begins.popleft()
        return len(self.begins)
