"""Keeps the log lines about a repeated event few."""

from __future__ import annotations

import threading
from collections.abc import Hashable
from time import monotonic
from typing import Final

_QUIET: Final = 60.0  # seconds between two lines about one kind of event
_MOST_KINDS: Final = 100


class Seldom:
    """Allows a line for the first event of each kind, and then one per minute. Thread-safe.

    While `_MOST_KINDS` kinds have had a line within a minute, all further kinds count as one.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._quiet_until: dict[Hashable, float] = {}
        self._unlogged: dict[Hashable, int] = {}

    def note(self, kind: Hashable, count: int = 1) -> str | None:
        """Count events. Return None if they get no line, or else the words with which their line ends."""
        now = monotonic()
        with self._lock:
            if kind not in self._quiet_until and len(self._quiet_until) >= _MOST_KINDS:
                self._quiet_until = {one: until for one, until in self._quiet_until.items() if now < until}
                self._unlogged = {one: number for one, number in self._unlogged.items() if one in self._quiet_until}
                if len(self._quiet_until) >= _MOST_KINDS:
                    kind = None
            if now < self._quiet_until.get(kind, now):
                self._unlogged[kind] = self._unlogged.get(kind, 0) + count
                return None
            self._quiet_until[kind] = now + _QUIET
            unlogged = self._unlogged.pop(kind, 0)
        if unlogged:
            return f"({unlogged} more since the last such line)"
        return "(logged at most once a minute)"
