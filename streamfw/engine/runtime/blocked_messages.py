"""Finds messages that cannot finish, because a broker is full or unreachable when their handler publishes.

Such a failed publish is a *refusal*. Its retries use no attempt, so they can go on for ever. The health of the broker
does not show them: any other publish makes it healthy again, and so does a long delay between two retries.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Container, Mapping
from typing import Final, NamedTuple

from streamfw.errors.tracebacks import summary_of
from streamfw.message import Message
from streamfw.observe.diagnosis import Diagnosis
from streamfw.outcome import Outcome, Retry
from streamfw.outcome.verdicts import is_broker_trouble
from streamfw.util.printable import one_line
from streamfw.util.quantities import age, counted

from .publish_blockages import Blockage, blockages_of

BLOCKED_AFTER_SECONDS = 5.0  # seconds since a message's first refusal
PUBLISHES_WITHIN = 60.0  # seconds after which an attempt that still runs no longer counts as refused
_REDELIVERY_SECONDS: Final = 5.0  # seconds that a due retry may take to come back from its broker
_MAX_MESSAGES: Final = 1000


class _Refusal(NamedTuple):
    """The last refusal of a message.

    - `since`: the time of its first refusal. `due`: that of its next attempt.
    - `successes`: the subscriber's count of acknowledgements at the last refusal.
    """

    since: float
    due: float
    successes: int
    error: str
    blockages: list[Blockage]


class BlockedMessages:
    """The refused messages of one subscriber. A success costs nothing here."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self.by_id: dict[str, _Refusal] = {}  # the oldest first
        self._successes_seen = -1  # the count of acknowledgements at the last refusal
        self._only_refusals_since = 0.0  # the first refusal after the last success
        self._is_lasting = False  # after a short outage, the next attempt is likely to succeed

    def record_outcome(self, message: Message, error: BaseException | None, outcome: Outcome, successes: int) -> None:
        """Record an outcome that is no acknowledgement. `successes`: the subscriber's count of acknowledgements.

        Any outcome but the retry after a refusal removes the message.
        """
        earlier = self.by_id.pop(message.message_id, None)
        if error is None or not isinstance(outcome, Retry) or not is_broker_trouble(error):
            return
        now = self._clock()
        if successes != self._successes_seen:
            self._successes_seen = successes
            self._only_refusals_since = now
        self._is_lasting = now - self._only_refusals_since >= BLOCKED_AFTER_SECONDS
        since = now if earlier is None else earlier.since
        due = now + (outcome.after or 0)
        self.by_id[message.message_id] = _Refusal(since, due, successes, summary_of(error, 300), blockages_of(error))
        if len(self.by_id) > _MAX_MESSAGES:
            del self.by_id[next(iter(self.by_id))]

    def diagnosis(self, waiting: Container[str], running: Mapping[str, float], successes: int) -> Diagnosis | None:
        """Describe the blocked messages, if there are any. Thread-safe.

        `waiting`: the ids of the known retries. `running`: when each running message started. Health fails unless the
        subscriber still finishes other messages.
        """
        now = self._clock()
        blocked: list[_Refusal] = []
        for message_id, refusal in list(self.by_id.items()):
            if all(blockage.is_over for blockage in refusal.blockages):
                continue
            has_just_started = now - running.get(message_id, -math.inf) < PUBLISHES_WITHIN
            is_tried_again = has_just_started or refusal.due <= now < refusal.due + _REDELIVERY_SECONDS
            if message_id in waiting or (is_tried_again and self._is_lasting and refusal.successes == successes):
                blocked.append(refusal)
        if not blocked or (seconds := now - min(refusal.since for refusal in blocked)) < BLOCKED_AFTER_SECONDS:
            return None
        facts = f"{counted(len(blocked), 'message')} cannot finish, because publishing has failed for {age(seconds)}"
        others_finish = blocked[-1].successes != successes or now - self._only_refusals_since < BLOCKED_AFTER_SECONDS
        return Diagnosis("blocked", f"{one_line(blocked[-1].error)}; {facts}", others_finish, failing=True)
