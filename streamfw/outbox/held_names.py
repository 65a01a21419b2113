"""The state of a name with held rows, as one relay knows it. No I/O.

Theory of operation
    A refusal stands for all rows of its name, so only the oldest row is tried again. A name is *open* while no refusal
    stands, or its retry is due. A refusal ends when a row is accepted, or when the oldest row has gone, because another
    relay may be sending the rows.

    A full queue refuses a message that the other queues of its name accept, so each try leaves a copy there. After such
    a refusal, a call has one row of the name, and twice as many after each success.
"""

from __future__ import annotations

import math
from typing import Final, NamedTuple

from streamfw.errors import Blocked, PublishError, Unroutable
from streamfw.errors.publishes import lacks_right
from streamfw.outcome import Backoff

from .ownership import Origin

SEARCH_AFTER = 30.0  # seconds of refusals until other keys are tried too
_SEARCH_EVERY: Final = 3.0  # seconds, at least


def is_full(error: PublishError | None) -> bool:
    """Return whether one queue of a name has refused a message, which its other queues may have accepted."""
    return isinstance(error, Blocked) and error.of_queue


def is_left(error: PublishError) -> bool:
    """Return whether another relay, or the next try, may well succeed with a refused message."""
    return lacks_right(error) or is_full(error)


def is_of_name(error: PublishError) -> bool:
    """Return whether a refusal says nothing about messages with other names."""
    return isinstance(error, Unroutable) or is_left(error)


class Refusal(NamedTuple):
    """`holds_key`: the rows of the name hold back their keys for all names. `at`: the time of the latest answer."""

    error: PublishError
    since: float
    at: float
    holds_key: bool


class HeldName:
    """`grace`: the seconds for which left rows hold back all names.

    - `first`: the id of the oldest row at the last look. 0: unknown.
    - `room`: the most rows for the next call. `origins`: of some of the rows.
    - `searched`: the id up to which rows of other keys were tried.
    """

    def __init__(self, backoff: Backoff, grace: float) -> None:
        self._backoff = backoff
        self._grace = grace
        self.refusal: Refusal | None = None
        self._last: Refusal | None = None  # also after it has ended
        self._tries = 0
        self.first = 0
        self.searched = 0
        self.retry_at = 0.0
        self._search_at = 0.0
        self.room = math.inf
        self.origins: set[Origin | None] = set()

    @property
    def full(self) -> PublishError | None:
        """The standing refusal, if it is that of a full queue."""
        if self.refusal is None or not is_full(self.refusal.error):
            return None
        return self.refusal.error

    def is_open(self, now: float) -> bool:
        """Return whether its rows may be tried."""
        return self.refusal is None or now >= self.retry_at

    def is_for_others(self, now: float) -> bool:
        """Return whether this relay has lately lacked the right, and so leaves the rows to other relays."""
        refusal = self.refusal
        if refusal is None or not refusal.holds_key:
            return False
        return lacks_right(refusal.error) and now < refusal.at + self._grace

    def note_first(self, row_id: int, now: float) -> bool:
        """Note the oldest row. Return whether something else than this relay has removed the former one."""
        former = self.first
        self.first = row_id
        if not 0 < former < row_id:
            return False
        if self.refusal is not None and self.is_for_others(now):
            self.refusal = self.refusal._replace(since=now)
            self.retry_at = now + self._grace
        else:
            self.refusal = None
            self._tries = 0
        return True

    def accepted(self) -> None:
        """Note a call in which the broker has accepted rows."""
        self.refusal = None
        self._tries = 0
        self.first = 0
        self.room *= 2

    def refused(self, error: PublishError, now: float) -> None:
        """Note a refusal, and set the time of the next try."""
        earlier = self.refusal
        last = self._last
        if earlier is None and last is not None and is_full(last.error) and now < last.at + self._grace:
            earlier = last  # a slow consumer makes room now and then, but its queue stays full
        since = now if earlier is None else earlier.since
        has_grace = is_left(error) and now < since + self._grace
        if self.refusal is None:
            self.searched = 0
            self._search_at = now + SEARCH_AFTER
        self.refusal = Refusal(error, since, now, has_grace or not is_of_name(error))
        self._last = self.refusal
        if is_full(error):
            self.room = 1
        self.postpone(now)
        if has_grace and lacks_right(error):
            self.retry_at = since + self._grace
        elif has_grace:
            self.retry_at = min(self.retry_at, since + self._grace)

    def postpone(self, now: float) -> None:
        """Begin the next pause."""
        self._tries += 1
        self.retry_at = now + self._backoff.pause(self._tries)

    def begins_search(self, now: float) -> bool:
        """Return whether to try other keys now. The refusal may be of one partition, or of one message."""
        if self.refusal is None or self.refusal.holds_key or now < self._search_at:
            return False
        self._search_at = now + _SEARCH_EVERY
        return True
