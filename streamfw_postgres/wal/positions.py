"""Positions in a log: the changes that the sources have got, and the transactions that are settled. Without I/O.

Each change gets a number. The end of a transaction may be confirmed when all numbers before it are settled.

A server that was restored from a copy writes other changes at positions that were seen before. So after a new
connection, nothing is confirmed until the last seen transaction has come again, with its time and its xid. That proves
that everything before it is the same too.
"""

from __future__ import annotations

import hashlib
import math
from collections import deque
from collections.abc import Sequence

from streamfw.brokerkit.watermark import Watermark

from .history import History
from .pgoutput import Event, Relation, Transaction
from .progress import Progress

_LONGEST_ID = 255  # bytes, in AMQP


class Positions:
    """The positions of one reader. `shard`: a part of the message ids, because each shard counts its own changes."""

    def __init__(self, shard: int) -> None:
        self._shard = f".{shard}" if shard else ""
        self._history = History(0, (0,), (0,))
        self._place = (-1, "")  # the last position, and its text
        self._next = 0
        self.reset()

    def reset(self) -> None:
        """Forget everything, because another process has it now. Numbers are not used again, because handlers of lost
        changes may still run."""
        self._watermark = Watermark(self._next)
        self._ends: deque[tuple[int, int]] = deque()  # of unsettled transactions: number, and position in the log
        self._seen = (0, -1)  # the last change
        self._last = (self._next, 0)  # the end of the last transaction
        self._settled = self._next  # the number behind the last settled one
        self._latest: Transaction | None = None  # of the last event
        self.progress = Progress()
        self.confirmed = 0
        """The position behind the last settled transaction."""
        self.awaited: Transaction | None = None
        """The transaction that has to come again on this connection."""

    @property
    def reached(self) -> int:
        """The position until which the log is known to exist."""
        return max(self.confirmed, self._last[1], self._latest.lsn if self._latest else 0)

    def resume(self, start: int) -> None:
        """Begin a connection, on which the server sends everything from `start` on."""
        latest = self._latest
        end = self._last[1]
        comes_again = latest is not None and (latest.lsn >= start if latest.xid else latest.lsn > start)
        self.awaited = latest if comes_again else None
        self.confirmed = max(start, min(self.confirmed, end))  # no transaction proves the idle part behind `end`
        if latest is not None:
            self._seen = max(self._seen, (latest.lsn, -2))

    def continues(self, events: Sequence[Event], position: int = 0) -> bool:
        """Look for the awaited transaction. Return False if the log has passed its place without it. `position`: until
        where the server has sent everything."""
        if (awaited := self.awaited) is None:
            return True
        for event in events:
            if not isinstance(event, Relation):
                one = event.transaction
                if (one.lsn, one.committed_at, one.xid) == (awaited.lsn, awaited.committed_at, awaited.xid):
                    self.awaited = None
                    return True
                # A message outside of a transaction comes before a commit with the same position.
                if (one.lsn, one.xid > 0) >= (awaited.lsn, awaited.xid > 0):
                    return False
        return position <= awaited.lsn

    def note(self, events: Sequence[Event]) -> None:
        """Note the transaction of the last event that is shared out."""
        for event in reversed(events) if self.awaited is None else ():
            if not isinstance(event, Relation):
                self._latest = event.transaction
                return

    @property
    def history(self) -> History:
        """Which server has written which part of the log."""
        return self._history

    @history.setter
    def history(self, history: History) -> None:
        self._history = history
        self._place = (-1, "")

    def is_new(self, position: int, number: int) -> bool:
        """Note a change by the position of its transaction and its place there. Return False if it was here before."""
        if (position, number) <= self._seen:
            return False
        self._seen = position, number
        return True

    def identity(self, position: int, number: int) -> str:
        """Return the message id of a change."""
        return self.id_template(position) % number

    def id_template(self, position: int) -> str:
        """Return the message ids of a transaction, with ``%d`` for the place of the change."""
        known, text = self._place
        if known != position:  # the same for all changes of a transaction
            text = f"{self._history.place(position)}.%d{self._shard}"
            self._place = position, text
        return text

    def copy_identity(self, started: str, table: str, key: str) -> str:
        """Return the message id of a copied row. `started` identifies the copy."""
        text = f"{self._history.system:x}.{started}.{table}.{key}"
        return text if len(raw := text.encode()) <= _LONGEST_ID else hashlib.sha256(raw).hexdigest()

    # -- numbers

    def number(self, count: int = 1) -> int:
        """Return the first number for changes that are given to a source. `hold` follows before they can be settled."""
        number = self._next
        self._next = self._next + count
        return number

    def hold(self) -> int:
        """Wait for the settlement of all numbers that were returned since the last call. Return how many those are."""
        end = self._watermark.end
        if (count := self._next - end) > 0:
            self._watermark.hold(end, count)
        return count

    def end_transaction(self, end: int) -> None:
        """Note the end of a transaction. `end`: the position behind it."""
        last = self._last[1]
        self._last = self._next, max(end, last)
        if end > last:  # otherwise it comes again after a lost connection
            self._ends.append((self._next, end))

    def settle(self, numbers: list[int]) -> None:
        """Settle changes."""
        self._watermark.resolve_all(numbers)

    def confirm(self) -> int:
        """Return the position until which the log is settled."""
        position = self._watermark.position
        while self._ends and self._ends[0][0] <= position:
            self._settled, self.confirmed = self._ends.popleft()
        if self.progress.runs:
            self.progress.advance(position)
        return self.confirmed

    @property
    def open(self) -> int:
        """The number of unsettled changes."""
        return self._watermark.open

    @property
    def all_settled(self) -> bool:
        """Whether everything is settled that has arrived."""
        return not (self._ends or self._watermark.open)

    @property
    def inside(self) -> bool:
        """Whether the last transaction has not ended yet."""
        return self._next > self._last[0]

    @property
    def end(self) -> int:
        """One past the last number."""
        return self._next

    def settled_until(self, number: int) -> bool:
        """Return whether everything before a number is settled."""
        return self._watermark.position >= number

    def begun(self) -> float:
        """Return the number behind the last transaction that is partly settled."""
        position = self._watermark.position
        ends = (self._settled, *(number for number, _ in self._ends))
        return next((end for end in ends if position <= end and not self._watermark.behind(end - 1)), math.inf)
