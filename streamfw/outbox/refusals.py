"""Health and a bounded log for stored messages that a broker does not accept."""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence
from typing import Final

from streamfw.brokerkit.trouble import Trouble
from streamfw.errors import PublishError
from streamfw.message import Message, Outgoing

PATIENCE = 5.0  # seconds without an accepted message until waiting ones are unhealthy
_SAMPLE: Final = 1000  # refused messages that are followed
_SLOW: Final = 40.0  # seconds that a failing publish may take


class Refusals:
    """Follows refused messages until they are accepted, or are no longer tried in this process."""

    def __init__(self, task: str) -> None:
        self._trouble = Trouble(logging.getLogger("streamfw"), task)
        self._refused: dict[tuple[str, str], float] = {}  # with the time by which the next try is over
        self._until = 0.0
        self._moved = 0.0

    def note(
        self, messages: Sequence[Message | Outgoing], answers: Sequence[PublishError | None], pause: float
    ) -> None:
        """Record a broker's answers. Refused messages are tried again within `pause` seconds."""
        now = time.monotonic()
        if now > self._until or None in answers:
            self._moved = now
        if not self._refused and not any(answers):
            return
        refused = {key: until for key, until in self._refused.items() if until > now}
        for message, answer in zip(messages, answers, strict=True):
            refused.pop((message.name, message.message_id), None)
            if answer is not None and len(refused) < _SAMPLE:
                refused[message.name, message.message_id] = now + pause + _SLOW
        self._refused = refused
        self._until = max(refused.values(), default=0.0)
        if any(answers):
            self._trouble.failed(next(filter(None, answers)))
        elif not refused:
            self._trouble.worked()

    def forget(self) -> None:
        """Note that other processes have taken the refused messages."""
        self._refused = {}
        self._until = 0.0
        self._trouble.worked()

    def reason(self) -> str | None:
        """Return the last refusal if messages wait and none moves. Thread-safe."""
        return self._trouble.text if self._moved + PATIENCE <= time.monotonic() < self._until else None
