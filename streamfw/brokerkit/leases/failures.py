"""Tells a process that fails many messages from one that meets a bad message now and then."""

from __future__ import annotations

from streamfw.broker import PumpControl

# Successes that make up for a failure, and failures that are many.
_WEIGHT = 4
_MANY = 3


class Failures:
    """The recent failures of one subscriber."""

    def __init__(self) -> None:
        self._least = 0  # the lowest balance since the count began

    def are_many(self, pump: PumpControl) -> bool:
        """Return whether more than a fifth of the latest messages have failed. Then the count begins again."""
        succeeded, failed = pump.results
        balance = _WEIGHT * failed - succeeded
        many = balance - self._least >= _MANY * _WEIGHT
        if many or balance < self._least:
            self._least = balance
        return many
