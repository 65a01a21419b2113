"""The state from which a source decides when to claim: whether a claim is wanted, and what the last ones found."""

from __future__ import annotations

from typing import Literal


class ClaimState:
    """The claim state of one source. It changes only through its methods, and does no I/O. `claimed_at`: the monotonic
    time at which the last claim began.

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
        """Record that there may be rows."""
        self.wants_claim = True

    def record_claim_start(self, now: float) -> None:
        """Record that a claim starts. A wake-up from here on may be too late for it, and causes another one."""
        self.wants_claim = False
        self.claimed_at = now

    def record_claim_result(self, found_rows: bool, is_last: bool) -> None:
        """Record whether a claim has found rows, and whether these were all; see `Claimed`."""
        if not found_rows:
            self.load = "empty"
        elif not is_last:
            self.load = "backlog"
        else:
            self.load = "steady" if self.is_caught_up else "draining"

    def record_no_backlog(self) -> None:
        """Record that a statement has seen the whole queue, and has left nothing behind."""
        self.load = "steady" if self.load in ("draining", "steady") else "empty"
