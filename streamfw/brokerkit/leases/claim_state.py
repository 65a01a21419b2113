"""The state from which a `TableSource` decides when to claim rows: whether a claim is wanted, and what the last ones
found.
"""

from __future__ import annotations

from typing import Literal


class ClaimState:
    """The claim state of one source. It changes only through its methods, and does no I/O.

    `claimed_at` is the monotonic time at which the last claim began. `load` describes the queue:
    - ``backlog``: the last claim has left rows behind.
    - ``draining``: a claim has taken the last rows of a backlog, and none has found the queue empty yet.
    - ``empty``: the last claim has found no rows.
    - ``steady``: the queue was empty, and since then each claim has taken all rows that had arrived.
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
        """Record that a claim starts.

        A `want_claim` from here on may be about rows that this claim misses, so it causes another claim.
        """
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
