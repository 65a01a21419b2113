"""Adapts commits to a server that allows less than Kafka does, after it has refused one.

Azure Event Hubs stores 1,024 bytes beside an offset, and allows four commits per second and partition ("Apache Kafka
troubleshooting guide for Event Hubs", Limits). That guide does not name the error for too many commits. So each error
counts that a server may give for a quota. A server that only delays its answers needs nothing here, because the next
commit waits for them.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from typing import Final

from aiokafka.errors import (
    InvalidCommitOffsetSizeError,
    OffsetMetadataTooLargeError,
    PolicyViolationError,
    RequestTimedOutError,
    UnknownError,
)

from streamfw.broker import Subscription
from streamfw_kafka.protocol.finished import TEXTS

log = logging.getLogger("streamfw.kafka")

GAPS = (0.0, 0.3, 1.0)  # seconds between two commits, after each refusal
_KEPT: Final = 600.0  # seconds until commits are frequent again, because the refusal may have had another reason
_PROMPT: Final = 2.0  # seconds; a later timeout is a real one


class CommitLimits:
    """The limits of one member's commits. `room`: the characters that may be stored beside an offset."""

    def __init__(self, subscription: Subscription) -> None:
        self._subscription = subscription
        self.room = TEXTS[0]
        self._refusals = 0
        self._sent_at = -math.inf
        self._slow_until = -math.inf

    async def wait(self) -> None:
        """Wait until a commit may be sent. Does not suspend unless the server has refused one."""
        while (left := self._sent_at + GAPS[self._refusals] - time.monotonic()) > 0:  # noqa: ASYNC110 - others may send
            await asyncio.sleep(left)

    def sent(self) -> None:
        """Note that a commit is being sent."""
        self._sent_at = time.monotonic()
        if self._sent_at > self._slow_until:
            self._refusals = 0

    def adapt(self, error: BaseException, room: int) -> bool:
        """Lower a limit after the refusal of a commit that had this `room`. Return whether another try is useful."""
        if isinstance(error, OffsetMetadataTooLargeError | InvalidCommitOffsetSizeError) and room:
            if room == self.room:
                self._shorten()
            return True
        now = time.monotonic()
        is_early = isinstance(error, RequestTimedOutError) and now < self._sent_at + _PROMPT
        if not (is_early or isinstance(error, PolicyViolationError | UnknownError)) or self._refusals == len(GAPS) - 1:
            return False
        self._refusals += 1
        self._slow_until = now + _KEPT
        text = "%r: the server refused a commit (%s), so commits are now at least %g s apart"
        log.warning(text, self._subscription, type(error).__name__, GAPS[self._refusals])
        return True

    def _shorten(self) -> None:
        refused = self.room
        self.room = TEXTS[TEXTS.index(self.room) + 1]
        if self.room:
            effect = f"commits now have at most {self.room}, and list fewer finished messages and attempts"
        else:
            effect = "after a crash, messages that are finished may be handled again; attempts and pauses are forgotten"
        text = "%r: the server keeps less than %d bytes of text beside an offset (offset.metadata.max.bytes): %s"
        log.warning(text, self._subscription, refused, effect)
