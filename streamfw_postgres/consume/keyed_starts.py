"""Range starts that never lie behind an available row with a key, so that no message overtakes one of its key.

Theory of operation
    Plain range starts are hints, which a tick corrects later. Here that would be too late. These starts hold for the
    snapshot of the last claim. Each row names its transaction, so the next claim finds the rows that were committed
    since, in an index, and starts before them. It reads each of them once, however long any transaction stays open.

    Only a claim moves a start forward. Everything that moves one back takes effect when the next claim begins, so the
    answer of a claim that is under way cannot undo it.

    Claims pass over some keys. For each, we keep where claims started before, and go back there afterwards. We also
    keep how far they came, so that they do not walk over the same backlog each time its key is passed over again.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import msgspec

from streamfw_postgres.schema.fair import FIRST_TURN, LAST_TURN

from .range_starts import RangeStarts, place_of


class Survey(msgspec.Struct):
    """The findings of a claim beside its rows.

    - `member`: the claim was allowed.
    - `arrived`: priority and id of the first new row of each range.
    - `skipped`: priority, id and key of locked rows, and of those behind them.
    """

    member: bool
    snapshot: str
    arrived: list[tuple[int, int]]
    skipped: list[tuple[int, int, str | None]]


class KeyedStarts(RangeStarts):
    """The range starts of a source with shards. Each claim calls `begin`, and `end` if it got an answer."""

    def __init__(self) -> None:
        super().__init__()
        self.snapshot: str | None = None
        self.newest = 0
        """An id that has been used. A claim that is not full has looked at least this far."""
        self._shards = 0
        self._back: dict[int, int] = {}
        self._before: dict[str, dict[int, int]] = {}
        self._ahead: dict[int, int] = {}
        self._ahead_of: set[str] = set()  # the keys for which `_ahead` does not hold

    def begin(self, now: float, shards: int, passed: set[str]) -> tuple[list[int], list[int], list[int]]:
        """Return the ranges for a claim from `shards` that passes over some keys."""
        if shards & ~self._shards:
            self.snapshot = None
            self._before = {}
            self._ahead = {}
            self._lows = dict.fromkeys((0, *self._lows), 0)
            self._aging = {}
            self._lagged = {}
        self._shards = shards
        back = self._back
        self._back = {}
        self._move_back(back)
        for key in self._before.keys() - passed:
            before = self._before.pop(key)
            for lows in (self._lows, self._aging, self._lagged):
                lows.update({place: min(low, before.get(place, 0)) for place, low in lows.items()})
        self._pass_over(passed)
        if passed:
            self.full = True  # an older start would walk over their backlog again
            if passed >= self._ahead_of:
                self._lows.update({place: max(low, self._lows[place]) for place, low in self._ahead.items()})
        ranges = self.ranges(now)
        if ranges[0][0] >= FIRST_TURN and 0 in ranges[0]:  # rows from before the queue was fair precede all turns
            plain = ranges[0].index(0)
            for column in ranges:
                column.insert(0, column.pop(plain))
        return ranges

    def end(self, survey: Survey, taken: list[tuple[int, int]], full: bool) -> None:
        """Move behind what a claim has seen. `taken`: priority and id of its rows."""
        self.snapshot = survey.snapshot
        self.full = full
        self._move_back(dict(place_of(priority, row_id - 1) for priority, row_id in survey.arrived))
        self._pass_over(key for _, _, key in survey.skipped if key is not None)
        for priority, last in dict(sorted(taken + [row[:2] for row in survey.skipped])).items():
            self.claimed(priority, last, full)
        if full:
            return
        for place in self._lows:
            if place < FIRST_TURN or self._before:
                self.claimed(place if place < FIRST_TURN else LAST_TURN, self.newest, full)
        if self._before:
            self._ahead = dict(self._lows)
            self._ahead_of = set(self._before)

    def _pass_over(self, keys: Iterable[str]) -> None:
        for key in keys:
            if key not in self._before:
                self._before[key] = dict(self._lows)

    def _move_back(self, starts: dict[int, int]) -> None:
        for place, start in starts.items():
            for lows in (self._lows, self._aging, self._lagged, self._ahead, *self._before.values()):
                if lows.get(place, start) > start:
                    lows[place] = start

    def ticked(self, priorities: Sequence[int], lows: Sequence[int]) -> None:
        """See `RangeStarts.ticked`. The answer may be older than the last claim, so it moves no start forward."""
        for priority, low in zip(priorities, lows, strict=True):
            if self._has_room(place := min(priority, FIRST_TURN)):
                self._lows.setdefault(place, 0)
            self.lower(priority, low)

    def lower(self, priority: int, row_id: int) -> None:
        """See `RangeStarts.lower`."""
        place, start = place_of(priority, row_id - 1)
        self._back[place] = min(start, self._back.get(place, start))

    def clear(self) -> None:
        """See `RangeStarts.clear`."""
        self._shards = 0
        self.newest = 0
