"""Counts held rows, without reading all of them for each new one.

The count follows the rows with higher ids than before, and those that this relay removes. That misses late commits and
the removals of others. So all rows are counted again after enough changes, or enough time, to be worth the reading.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Sequence
from typing import Final

from streamfw.contracts.store.relays import HeldRows

_PER_CHANGE: Final = 10  # rows that may be read for each new row
_PER_SECOND: Final = 500  # rows that may be read while others remove rows
_OLDEST: Final = 600.0  # seconds for which a count is trusted


class HeldCount:
    """The rows in the held queues of one relay."""

    def __init__(self, store: HeldRows) -> None:
        self._store = store
        self._counts: Counter[str] = Counter()
        self._newest = 0
        self._added = 0
        self.total = 0
        self._counted_at = 0.0
        self._is_outdated = False

    def outdate(self) -> None:
        """Note that something else than this relay has removed rows."""
        self._is_outdated = True

    def removed(self, queue: str, row_id: int) -> None:
        """Note a row that this relay has removed."""
        if row_id <= self._newest and self._counts[queue]:
            self._counts[queue] -= 1
            self.total -= 1

    async def update(self, queues: Sequence[str]) -> dict[str, int]:
        """Count the rows of the queues that have some. Return the id of the newest row for those that have grown."""
        known = self._newest
        self._counts = Counter({queue: self._counts[queue] for queue in queues})
        found = await self._add(queues, known) if queues else ()
        if queues and not found and self._is_worth_counting():
            found = await self._add(queues, 0)
        self.total = self._counts.total()
        return {queue: newest for queue, _, newest in found if newest > known}

    async def _add(self, queues: Sequence[str], after: int) -> Sequence[tuple[str, int, int]]:
        """Count the rows with ids above `after`. With 0, that replaces the counts."""
        found = await self._store.counted(queues, after)
        counts = Counter({queue: count for queue, count, _ in found})
        if after:
            self._counts.update(counts)
            self._added += counts.total()
        else:
            self._counts = counts
            self._added = 0
            self._counted_at = time.monotonic()
            self._is_outdated = False
        self._newest = max([self._newest, *(newest for _, _, newest in found)])
        return found

    def _is_worth_counting(self) -> bool:
        total = self._counts.total()
        age = time.monotonic() - self._counted_at
        if self._is_outdated and age * _PER_SECOND >= total:
            return True
        return self._added * _PER_CHANGE >= total or age >= _OLDEST or 0 in self._counts.values()
