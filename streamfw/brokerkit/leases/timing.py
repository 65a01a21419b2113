"""What every source knows about its next claim: whether one is wanted, and what the last ones have found."""

from __future__ import annotations

from typing import Literal


class Timing:
    """Changes only by its events, and does no I/O. `claimed_at`: the monotonic time at which the last claim began.

    `load` is ``backlog`` after a full claim, and ``empty`` after one without rows. A claim that gets fewer rows than it
    has asked for turns ``backlog`` into ``draining``, and ``empty`` into ``steady``.
    """

    def __init__(self) -> None:
        self.wants_claim = True
        self.load: Literal["backlog", "draining", "empty", "steady"] = "backlog"
        self.claimed_at = 0.0

    @property
    def claim_is_due(self) -> bool:
        """Whether the source should claim now."""
        return self.wants_claim

    @property
    def is_caught_up(self) -> bool:
        """Whether the queue was empty, and no claim has left rows behind since."""
        return self.load in ("empty", "steady")

    def want_claim(self) -> None:
        """Note that there may be rows."""
        self.wants_claim = True

    def claim_began(self, now: float) -> None:
        """Note a claim. A wake-up from here on may be too late for it, and causes another one."""
        self.wants_claim = False
        self.claimed_at = now

    def claim_ended(self, some: bool, last: bool) -> None:
        """Note its result; see `Claimed`."""
        if not some:
            self.load = "empty"
        elif not last:
            self.load = "backlog"
        else:
            self.load = "steady" if self.is_caught_up else "draining"

    def found_no_backlog(self) -> None:
        """Note that a statement has seen the whole queue, and has left nothing behind."""
        self.load = "steady" if self.load in ("draining", "steady") else "empty"
