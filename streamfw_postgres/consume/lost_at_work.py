"""Keeps a process from claiming a lost row again while its own handler may still succeed with it."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from streamfw.broker import PumpControl, Settlement
from streamfw.brokerkit.pump_work import PumpWork

from .deliveries import PostgresDelivery
from .range_starts import RangeStarts

__all__ = ["LostAtWork"]


class LostAtWork:
    """The lost rows of one source, until their outcomes are written."""

    def __init__(self, range_starts: RangeStarts) -> None:
        self._range_starts = range_starts
        self._rows: list[PostgresDelivery] = []
        self.settling: Sequence[Settlement] = ()
        """The settlements that have left the pump and are not written yet."""

    def __bool__(self) -> bool:
        return bool(self._rows)

    def add(self, deliveries: Iterable[PostgresDelivery]) -> None:
        """Note lost rows."""
        self._rows += deliveries

    def spared(self, pump: PumpControl) -> dict[int, str | None]:
        """Return the ids and keys of those that are still in work. Claims find the others again."""
        if not self._rows:
            return {}
        at_work = {id(settlement.delivery) for settlement in self.settling}
        if isinstance(pump, PumpWork):
            at_work.update(map(id, pump.at_work()))
        for row in self._rows:
            if id(row) not in at_work:
                self._range_starts.lower(row.priority, row.id)
        self._rows = [row for row in self._rows if id(row) in at_work]
        return {row.id: row.key for row in self._rows}
