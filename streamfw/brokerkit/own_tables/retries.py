"""Remembers the attempts and pauses of retried rows, for tables without those columns."""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import Final

from streamfw.brokerkit.leases.rows import LeasedDelivery, RowId
from streamfw.brokerkit.leases.table import DEAD, DONE, Ending

from .rows import Spared, TableRow, attempts_after

_MOST: Final = 100_000  # beyond so many rows, the oldest one counts from 1 again
REFUSED = 60.0  # seconds until a row that the table has refused is claimed again


class Retries:
    """What one process knows about rows that it has given back. `counts`, `pauses`: the table stores these itself."""

    def __init__(self, counts: bool, pauses: bool) -> None:
        self._counts = counts
        self._pauses = pauses
        self._attempts: dict[RowId, int] = {}
        self._paused: dict[RowId, tuple[float, str | None]] = {}
        self._refusal = ("", 0.0)

    def note(self, endings: Iterable[Ending[TableRow]]) -> None:
        """Note endings before they are written."""
        for one in endings:
            if one.after and not self._pauses:
                self.pause(one.row, one.after)
            self._attempts.pop(one.row.id, None)
            if not self._counts and one.kind not in (DONE, DEAD) and (attempts := attempts_after(one)):
                self._attempts[one.row.id] = attempts
        while len(self._attempts) > _MOST:
            del self._attempts[next(iter(self._attempts))]

    def forget(self) -> None:
        """Forget all rows, because their ids may belong to new ones."""
        self._attempts = {}
        self._paused = {}
        self._refusal = ("", 0.0)

    def pause(self, row: LeasedDelivery, seconds: float) -> None:
        """Keep this process from a row, and from its key if it has a lane."""
        self._paused[row.id] = time.monotonic() + seconds, None if row.lane is None else row.key

    def refuse(self, row_id: RowId, key: str | None, why: str) -> None:
        """Keep this process for a while from a row that the table refuses, and from this key."""
        until = time.monotonic() + REFUSED
        self._paused[row_id] = (until, key)
        self._refusal = (why, until)

    @property
    def trouble(self) -> str | None:
        """The reason why the last refused row is still left alone, or None."""
        why, until = self._refusal
        return why if time.monotonic() < until else None

    def count(self, rows: Iterable[TableRow]) -> None:
        """Add the earlier attempts to claimed rows."""
        for row in rows if self._attempts else ():
            row.attempt += self._attempts.pop(row.id, 0)

    def spared(self) -> Spared:
        """Return the rows whose pause still lasts."""
        now = time.monotonic()
        self._paused = {row_id: pause for row_id, pause in self._paused.items() if pause[0] > now}
        return {row_id: key for row_id, (_, key) in self._paused.items()}

    def next_due(self) -> float | None:
        """Return the seconds until the next pause ends, or None."""
        return min([until for until, _ in self._paused.values()]) - time.monotonic() if self._paused else None
