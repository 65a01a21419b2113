"""The rows that a source has lost, until nothing is left to do for them.

- A row whose handler is *at work* may still succeed (see `late_successes`), so claims leave it alone.
- An *unbegun* row is given back, which returns its attempt.
- An *interrupted* row was at work when another row of its lane was lost, and is still leased. It is given back when its
  work has ended, or its key would wait for the end of that lease.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final, Generic

from streamfw.broker import Delivery, PumpControl, Settlement

from .claims import Claims
from .rows import Row, RowId

_AT_ONCE: Final = 1000  # rows per statement


class LostRows(Generic[Row]):
    """The lost rows of one source. `free` gets the priority and id of each row that claims may take again."""

    def __init__(self, free: Callable[[int, RowId], None]) -> None:
        self._free = free
        self.maybe_at_work: list[Row] = []
        self.unbegun: list[Row] = []
        self.interrupted: list[Row] = []
        self.settling: Sequence[Settlement] = ()
        """The settlements that have left the pump and are not written yet."""

    def _at_work(self, pump: PumpControl) -> set[int]:
        """Return the `id` of each delivery whose handler runs, or whose outcome is not written yet."""
        return {id(settlement.delivery) for settlement in self.settling} | set(map(id, pump.at_work()))

    def add_unbegun(self, rows: Sequence[Row]) -> None:
        """Note rows that were lost before their handlers began."""
        self.unbegun += rows
        self.no_longer_interrupted(rows)

    def interrupt(self, rows: Iterable[Row], pump: PumpControl) -> None:
        """Note rows that were lost with their lane."""
        at_work = self._at_work(pump)
        self.interrupted += [row for row in rows if row.claim.leased and id(row) in at_work]

    def no_longer_interrupted(self, deliveries: Iterable[Delivery]) -> None:
        """Note rows that end in another way. With a coarse time as the fence, a release could hit the next lease."""
        ended = set(map(id, deliveries))
        self.interrupted = [row for row in self.interrupted if id(row) not in ended]

    def spared(self, pump: PumpControl) -> dict[RowId, str | None]:
        """Return the ids and keys of the rows that are still at work. Claims find the others again."""
        if not self.maybe_at_work:
            return {}
        at_work = self._at_work(pump)
        for row in self.maybe_at_work:
            if id(row) not in at_work:
                self._free(row.priority, row.id)
        self.maybe_at_work = [row for row in self.maybe_at_work if id(row) in at_work]
        return {row.id: row.key for row in self.maybe_at_work}

    async def give_back(self, claimer: Claims[Row], pump: PumpControl) -> None:
        """Give back the rows that are not at work, with those that the claimer has abandoned."""
        at_work = self._at_work(pump)
        self.unbegun += [row for row in self.interrupted if id(row) not in at_work]
        self.interrupted = [row for row in self.interrupted if id(row) in at_work]
        self.unbegun += claimer.abandoned
        claimer.abandoned = []
        while some := self.unbegun[:_AT_ONCE]:
            await claimer.give_back(some)
            del self.unbegun[: len(some)]
