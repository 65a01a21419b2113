"""Distinguishes a process that fails many messages from one that meets a bad message now and then.

A process that keeps failing does not lead its replicas (see `Candidate`).
"""

from __future__ import annotations

from streamfw.broker import PumpControl

# So many successes make up for one failure.
_SUCCESSES_PER_FAILURE = 4
_MAX_EXCESS_FAILURES = 3  # failures that no successes have made up for


class FailureRate:
    """The recent failures of one subscriber."""

    def __init__(self) -> None:
        self._lowest_balance = 0  # since the count began

    def is_high(self, pump: PumpControl) -> bool:
        """Return whether more than a fifth of the latest messages have failed. Then the count begins again."""
        succeeded, failed = pump.results
        balance = _SUCCESSES_PER_FAILURE * failed - succeeded
        is_high = balance - self._lowest_balance >= _MAX_EXCESS_FAILURES * _SUCCESSES_PER_FAILURE
        if is_high or balance < self._lowest_balance:
            self._lowest_balance = balance
        return is_high
