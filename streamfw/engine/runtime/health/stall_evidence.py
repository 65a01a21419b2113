"""The evidence that a subscriber, or a component that sends stored messages (a *sender*), is stalled.

The module `stalls` collects the evidence and explains the rule.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Hashable
from typing import Final

logger = logging.getLogger("streamfw")
BACKLOG: Final = 20  # With this many due messages and no order, every working process would get some.


class Stall:
    """Measures for how many `seconds` one subscriber or sender has left due messages untouched.

    `progress` returns a value that changes whenever the subscriber or sender does any work.
    """

    def __init__(self, progress: Callable[[], Hashable]) -> None:
        self._progress = progress
        self._seen: Hashable = None
        self._marks: frozenset[Hashable] = frozenset()
        self._backlog = False
        self.seconds = 0.0
        self._reason: str | None = None

    @property
    def reason(self) -> str | None:
        """The description of the stall, or None. Any progress ends the stall. Thread-safe."""
        reason = self._reason
        return reason if reason is not None and self._progress() == self._seen else None

    def has_moved(self) -> bool:
        """Return whether there was progress since the last call."""
        progress = self._progress()
        if progress == self._seen:
            return False
        self.note((), 0.0)
        self._seen = progress
        return True

    def note(self, marks: Collection[Hashable], waited: float, any_order: bool = False) -> None:
        """Note which messages are due, `waited` seconds after the previous call. Each mark identifies one message.

        `waited` is added to `seconds` if the same message was due at both calls. With `any_order`, it is also added if
        at least `BACKLOG` messages were due at both calls, even if they were different messages.
        """
        backlog = any_order and len(marks) >= BACKLOG
        if same := self._marks.intersection(marks):
            self._marks = frozenset(marks) if backlog else same
            self.seconds += waited
        elif backlog and self._backlog:
            self._marks = frozenset(marks)
            self.seconds += waited
        else:
            self._marks = frozenset(marks)
            self.seconds = 0.0
            self._reason = None
        self._backlog = backlog

    def judge(self, where: str, timeout: float, reason: str) -> None:
        """Declare a stall if messages have been due for `timeout` seconds, and log the stall once."""
        if not self._marks or self.seconds < timeout:
            return
        if self._reason is None:
            logger.warning("%s: stalled: %s", where, reason)
        self._reason = reason
