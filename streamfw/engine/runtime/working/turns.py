"""The line in which due retries wait for a worker, before the other ready messages.

Theory of operation
    A retry that has waited in the process goes before the backlog, and behind the retries that were due earlier. So the
    line is the run of messages with `Delivery.has_turn` at the head of the ready ones.

    Slow messages that fail again and again could keep the line filled for ever. So when a message of the line fails
    while others wait there, one message of the backlog joins the line. If none is ready, one is fetched.

    Only the first message of a lane joins the line, so no message passes an earlier one of its lane.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice
from typing import Final

from streamfw.broker import Delivery
from streamfw.engine.runtime.waiting.lanes import Lanes

from .workers import WorkerPool

SEARCHES: Final = 100  # searches of the backlog per round of the line, at most; each reads the whole line


class RetryLine:
    """The line of one pump. `is_owed`: the backlog has earned a turn, and none of its messages was ready."""

    def __init__(self, pool: WorkerPool, lanes: Lanes) -> None:
        self._pool = pool
        self._lanes = lanes
        self._last = 0  # the `id` of the latest message that has joined
        self._failures = 0
        self.is_owed = False

    def join(self, delivery: Delivery, behind: Sequence[Delivery] = ()) -> None:
        """Put a delivery at the end of the line, followed by the later messages of its lane."""
        pool = self._pool
        if pool.shelf is not None or pool.stopping:
            pool.front([delivery, *behind])
            return
        length = self._length()
        pool.ready.rotate(-length)
        pool.front([delivery, *behind])
        pool.ready.rotate(length)
        pool.line_at_most = length + 1
        self._last = id(delivery)

    def _length(self) -> int:
        """Return the length of the line. Thousands may wait there, so the search begins at its last known end."""
        ready = self._pool.ready
        length = min(self._pool.line_at_most, len(ready))
        while length and not (id(ready[length - 1]) == self._last and ready[length - 1].has_turn):
            length -= 1
        while length < len(ready) and ready[length].has_turn:
            length += 1
        if length:
            self._last = id(ready[length - 1])
        self._pool.line_at_most = length
        return length

    def failed_again(self) -> None:
        """Note that a message of the line has failed."""
        length = self._length()
        self._failures += 1
        if length and self._failures * SEARCHES >= length:
            self._failures = 0
            self.is_owed = not self._admit()

    def fetched(self) -> None:
        """Give the owed turn to a message of the fetch that has just arrived."""
        self.is_owed = False
        self._admit()

    def _admit(self) -> bool:
        """Let the first message of the backlog that could begin join the line. Return False if there is none."""
        place = self._first_of_backlog()
        if place is None:
            return False
        if self._pool.shelf is None:
            delivery = self._pool.ready[place]
            del self._pool.ready[place]
            delivery.has_turn = True
            self.join(delivery)
        return True

    def _first_of_backlog(self) -> int | None:
        ready = self._pool.ready
        length = self._length()
        lanes_in_line = {one.lane for one in islice(ready, length)}
        for place, one in enumerate(islice(ready, length, None), length):
            if one.lane is None or not (one.lane in lanes_in_line or one.lane in self._lanes.table):
                return place
        return None
