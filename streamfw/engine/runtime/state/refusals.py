"""Finds messages that cannot finish, because a broker is full or away when their handler publishes.

Such retries use no attempt, so they can go on for ever. The health of the broker does not show them: any other publish
makes it healthy again, and so does a long pause between two retries.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Container, Mapping
from typing import Final, NamedTuple

from streamfw.errors.tracebacks import summary_of
from streamfw.message import Message
from streamfw.observe.diagnosis import Diagnosis
from streamfw.outcome import Outcome, Retry
from streamfw.outcome.deciding import is_broker_trouble
from streamfw.util.printable import one_line
from streamfw.util.quantities import age, counted

from .blockages import Blockage, blockages_of

LASTS = 5.0  # seconds since its first refusal until a message counts as blocked
PUBLISHES_WITHIN = 60.0  # seconds after which an attempt that still runs no longer counts as refused
_RETURNS: Final = 5.0  # seconds that a due retry may take to come back from its broker
_REMEMBERED: Final = 1000


class _Refusal(NamedTuple):
    """The last refusal of a message. `successes`: the subscriber's count at that time."""

    since: float
    due: float
    successes: int
    error: str
    blockages: list[Blockage]


class Refusals:
    """The refused messages of one subscriber. A success costs nothing here."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self.by_id: dict[str, _Refusal] = {}
        self._successes = -1  # at the last refusal
        self._only_refusals_since = 0.0
        self._is_lasting = False  # after a short outage, the next attempt is likely to succeed

    def told(self, message: Message, error: BaseException | None, outcome: Outcome, successes: int) -> None:
        """Note an outcome that is no acknowledgement."""
        earlier = self.by_id.pop(message.message_id, None)
        if error is None or not isinstance(outcome, Retry) or not is_broker_trouble(error):
            return
        now = self._clock()
        if successes != self._successes:
            self._successes = successes
            self._only_refusals_since = now
        self._is_lasting = now - self._only_refusals_since >= LASTS
        since = now if earlier is None else earlier.since
        due = now + (outcome.after or 0)
        self.by_id[message.message_id] = _Refusal(since, due, successes, summary_of(error, 300), blockages_of(error))
        if len(self.by_id) > _REMEMBERED:
            del self.by_id[next(iter(self.by_id))]

    def diagnosis(self, waiting: Container[str], running: Mapping[str, float], successes: int) -> Diagnosis | None:
        """Describe the blocked messages, if there are any. `waiting`: the ids of the known retries. `running`: when
        each running message began. Health fails unless the subscriber still finishes other messages. Thread-safe."""
        now = self._clock()
        blocked: list[_Refusal] = []
        for message_id, refusal in list(self.by_id.items()):
            if all(blockage.is_over for blockage in refusal.blockages):
                continue
            has_just_begun = now - running.get(message_id, -math.inf) < PUBLISHES_WITHIN
            is_tried_again = has_just_begun or refusal.due <= now < refusal.due + _RETURNS
            if message_id in waiting or (is_tried_again and self._is_lasting and refusal.successes == successes):
                blocked.append(refusal)
        if not blocked or (seconds := now - min(refusal.since for refusal in blocked)) < LASTS:
            return None
        facts = f"{counted(len(blocked), 'message')} cannot finish, because publishing has failed for {age(seconds)}"
        others_finish = blocked[-1].successes != successes or now - self._only_refusals_since < LASTS
        return Diagnosis("blocked", f"{one_line(blocked[-1].error)}; {facts}", others_finish, failing=True)
