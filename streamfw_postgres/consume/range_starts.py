"""Start positions of claims in the index, per priority.

Theory of operation
    A claim reads the index ``(consumer, priority, id)`` from the beginning. Finished rows stay there as dead entries
    until vacuum, and as long as any transaction is open. Without help, each claim would walk over all rows that were
    ever finished, and the cost would be quadratic. So a claim starts behind the last id that is known to be taken, for
    each priority.

    Rows can still appear before this start: ids commit out of order, leases end, and retries come back. Once a second,
    the tick reads the index from its beginning and returns the lowest available id of each priority. The start moves
    back to it. So such a row waits for one tick at most. Order by key needs more: see `keyed_starts`.

    A claim gets *ranges*: ``(priority, after id, up to priority)``. The first range starts below all priorities and the
    last one is open, so new priorities are found at once.

    Late commits are common when many processes publish, and a second is long for an almost empty queue. So while claims
    return less than they asked for, the start of 0.1 to 0.2 seconds ago is used. Such a queue is short, so this costs
    little. While claims are full, the newest start is used, because a late row would have to wait for the others
    anyway.

    If several processes empty a queue, each claim finds the rows that the others have taken since its last one. With
    eight processes, those are seven times as many as it claims. So it begins a little before the row where they ended
    last time. If it passes over some rows, the next tick finds them. It comes at once when a claim is not full. Only
    full claims do that, and only if there are other processes (`neighbours`), because a single one keeps the order of
    the messages.

    Ranges are read one after another, so a claim that is full after the first ranges takes nothing from the others. One
    claim in ten begins with another priority, each in its turn. So an urgent backlog delays other messages, but never
    keeps them out.

    The turns of a fair queue (`schema.fair`) are one range, because there may be millions of them. Its start is a turn
    and an id in one number. New messages may get a turn before those that were just claimed, so a short claim starts at
    the turn that publishers know.
"""

from __future__ import annotations

from collections.abc import Sequence

from streamfw_postgres.schema.fair import FIRST_TURN

from .statements import LAST

_FIRST = -LAST
_LAG = 0.1
# With more priorities than this, ranges would cost more than they save.
_MOST = 64
_PASSED = 0.9  # the share of the others' rows to pass over
_OTHER = 10  # one claim of so many begins with another priority
_IDS = 63  # bits of an id


def place_of(priority: int, row_id: int) -> tuple[int, int]:
    """Return the range that a row belongs to, and its position there."""
    if priority < FIRST_TURN:
        return priority, row_id
    return FIRST_TURN, (priority - FIRST_TURN << _IDS) + row_id


class RangeStarts:
    """The range starts of one source. Times are in seconds of one monotonic clock."""

    __slots__ = (
        "_aging",
        "_claims",
        "_lagged",
        "_lows",
        "_taken",
        "_turned",
        "fair_time",
        "full",
        "passed",
        "shared",
    )

    def __init__(self) -> None:
        self._lows: dict[int, int] = {}
        self._aging: dict[int, int] = {}
        self._lagged: dict[int, int] = {}
        self._turned = 0.0
        self.full = False
        """Whether the last claim got as many rows as it asked for."""
        self.shared = False
        """Whether other processes claim from this queue."""
        self.passed = False
        """Whether claims may have passed over available rows since the last tick."""
        self._taken = 0  # how far the others came between our last two claims, as a number of ids
        self._claims = 0
        self.fair_time = FIRST_TURN
        """The turn that publishers know. New messages get later ones."""

    def ranges(self, now: float) -> tuple[list[int], list[int], list[int]]:
        """Return the columns of the ranges: priorities, ids and ends."""
        self._turn(now)
        lows = self._lows if self.full else self._lagged
        if not lows:
            return [_FIRST], [0], [LAST]
        priorities = sorted(lows)
        starts = [lows[p] for p in priorities]
        if self.shared and self.full and len(starts) == 1 and self._taken:
            starts[0] += int(_PASSED * self._taken)
            self.passed = True
        ranges = [_FIRST, *priorities], [0, *starts], [*priorities, LAST]
        if priorities[-1] == FIRST_TURN:
            known = (self.fair_time + 1 - FIRST_TURN << _IDS) - 1
            start = starts[-1] if self.full else min(starts[-1], known)
            ranges[0][-1] = FIRST_TURN + (start >> _IDS)
            ranges[1][-1] = start & (1 << _IDS) - 1
        if (other := self.other_priority(priorities)) is not None:
            first = priorities.index(other) + 1
            for column in ranges:
                column.insert(0, column.pop(first))
        return ranges

    def other_priority(self, priorities: Sequence[int] = ()) -> int | None:
        """Count a claim. If it begins with another priority, return one of `priorities`, or else of all known ones."""
        priorities = priorities or sorted(self._lows)
        self._claims += 1
        if len(priorities) > 1 and self._claims % _OTHER == 0:
            return priorities[self._claims // _OTHER % len(priorities)]
        return None

    def _turn(self, now: float) -> None:
        if now - self._turned >= _LAG:
            self._lagged = self._aging
            self._aging = dict(self._lows)
            self._turned = now

    def claimed(self, priority: int, last: int, full: bool, first: int | None = None) -> None:
        """Note that a claim has taken rows up to id `last` of `priority`. `full`: it got as many as it asked for.
        `first`: the lowest id."""
        self.full = full
        priority, last = place_of(priority, last)
        self._taken = 0 if first is None else max(0, first - self._lows.get(priority, first))
        if last > self._lows.get(priority, 0) and self._has_room(priority):
            self._lows[priority] = last

    def short(self) -> None:
        """Note that a claim found nothing."""
        self.full = False

    def ticked(self, priorities: Sequence[int], lows: Sequence[int]) -> None:
        """Note the lowest available ids by priority, read from the beginning."""
        self.passed = False
        # From the last one, because the lowest turn counts.
        for priority, low in map(place_of, reversed(priorities), reversed(lows)):
            if self._has_room(priority):
                if low <= self._lows.get(priority, 0):
                    self._taken = 0
                self._lows[priority] = low - 1
            for older in (self._aging, self._lagged):
                if older.get(priority, 0) >= low:
                    older[priority] = low - 1

    def _has_room(self, priority: int) -> bool:
        return priority in self._lows or len(self._lows) < _MOST

    def lower(self, priority: int, row_id: int) -> None:
        """Note that a row is available again."""
        place, position = place_of(priority, row_id)
        self._taken = 0
        for lows in (self._lows, self._aging, self._lagged):
            if lows.get(place, 0) >= position:
                lows[place] = position - 1

    def clear(self) -> None:
        """Start from the beginning again."""
        self.__init__()  # type: ignore[misc]
