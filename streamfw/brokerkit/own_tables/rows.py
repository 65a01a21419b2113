"""Rows of a table with columns by role, and the base of a back end's statements for them.

Theory of operation
    A *fence* proves that a leased row is still ours. It is the claim's token. Without a token column, it is the value
    of ``leased_until`` itself, in microseconds since 1970: another process can only claim the row after that time, so
    it writes a later one. A renewal changes that fence, so the client chooses the new value, and accepts the old and
    the new one until the answer has come. Rows are not renewed while they are being settled.

    A row without fences is held by a lock. Statements then only require that it has not ended.
"""

from __future__ import annotations

import math
import time
from abc import ABC, abstractmethod
from collections.abc import Collection, Generator, Mapping, Sequence
from contextlib import contextmanager
from typing import Final, NamedTuple, Protocol, TypeAlias

from streamfw.brokerkit.leases.rows import Claim, LeasedDelivery, RowId, Version
from streamfw.brokerkit.leases.table import BACK, DEFER, Ending, Table
from streamfw.brokerkit.suspects import ALONE, SURVIVED
from streamfw.errors import BrokerRefused

PENDING: Final = "streamfw: the row is still pending after its end, because of where=, on_done=, on_dead= or a trigger"

Spared: TypeAlias = Mapping[RowId, str | None]
"""Rows that a claim must leave alone. In an ordered claim, all rows of the keys here wait too."""


class TableRow(LeasedDelivery, gc=False, kw_only=True):
    """A claimed row. `attempt` includes this delivery.

    - `fences`: one of them is in the table while the row is ours.
    - `leased_at`: without a token column, the first fence and the monotonic time at which it was requested.
    - `fault`: why it cannot be delivered. It then becomes a dead letter.
    - `due`: the later of its times for ``created=`` and ``due=``.
    - `expired`: its last lease has expired. `moves`: see `Moves`.
    """

    priority: int = 0
    fences: tuple[int, ...] = ()
    leased_at: tuple[int, float] | None = None
    fault: str | None = None
    due: float = 0.0
    expired: bool = False
    moves: int = 0

    def due_again(self) -> float:
        """See `Delivery.due_again`. A time up to the first day of 1970 means "at once". The claim has overwritten the
        end of an expired lease."""
        if self.expired or self.due <= 86_400:
            return 0.0
        return self.due


class Obstacle(NamedTuple):
    """A row that no claim can take. `key`: the key that has to wait for it."""

    id: RowId
    key: str | None
    why: str


class Obstructed(BrokerRefused):
    """A claim has failed because of these rows, and may succeed without them."""

    rows: Sequence[Obstacle] = ()


class StillPending(BrokerRefused):
    """A row would be claimed again after its end, so its settlement is rolled back."""


class Rows(Table[TableRow], Protocol):
    """The statements of one subscription in one form."""

    async def claim(self, want: int, inline: int, claim: Claim, spared: Spared) -> list[TableRow]:
        """Claim up to `want` rows, and return them in their order. A body of more than `inline` bytes may be None.

        An ordered claim takes the first rows of keys that no other claim holds, and sets their `lane`. May raise
        `Obstructed`.
        """

    async def next_due(self, since: float) -> float | None:
        """Return the seconds until the next waiting row is due, or None. This includes rows that became due after
        `since`, the monotonic time before the last claim."""


def attempts_after(ending: Ending[TableRow]) -> int:
    """Return the value for the column of attempts."""
    return ending.row.attempt - (ending.kind in (BACK, DEFER))


def recoveries(attempt: int, attempts: int | None) -> int:
    """Return `LeasedDelivery.recovered` for a row whose last lease has expired, in a table that does not count that.

    The first delivery beyond the attempts is made alone. So a row that comes again after it has killed its process. A
    suspect that is given back has to keep an expired lease, or it would look innocent.
    """
    if attempts is None or attempt <= (last := max(attempts, 2)):  # one crash makes no suspect
        return min(attempt - 1, ALONE // 2)
    return SURVIVED if attempt == last + 1 else ALONE


def _repeated(rows: Sequence[TableRow]) -> int:
    """Return the first place whose id occurs earlier, or 0. Statements answer by id, so a row that was claimed again
    must not share one with its stale delivery."""
    ids = [row.id for row in rows]
    if len(set(ids)) == len(ids):
        return 0
    first: dict[RowId, int] = {}
    return next(place for place, row_id in enumerate(ids) if first.setdefault(row_id, place) != place)


class FencedRows(ABC):
    """Keeps the fences of rows for a back end's `Rows`. `by_time`: the table has no token column."""

    def __init__(self, by_time: bool) -> None:
        self._by_time = by_time
        self._settling: set[RowId] = set()

    def fence(self, rows: Sequence[TableRow], claim: Claim, untils: Sequence[int], sent: float) -> None:
        """Note that rows were leased. `untils`: their ``leased_until``. `sent`: when the statement was sent."""
        shared = {until: ((until if self._by_time else claim.token,), (until, sent)) for until in set(untils)}
        for row, until in zip(rows, untils, strict=True):
            row.fences, row.leased_at = shared[until]

    async def renew(self, rows: Sequence[TableRow]) -> Collection[RowId]:
        """See `HeldLeases.renew`."""
        rows = [row for row in rows if row.id not in self._settling]
        untils = []
        for row in rows if self._by_time else ():
            assert row.leased_at is not None
            first, sent = row.leased_at
            untils.append(first + 1_000_000 * math.ceil(time.monotonic() - sent))  # any column can store whole seconds
            row.fences += (untils[-1],)
        renewed = await self._renew(rows, untils)
        for row, until in zip(rows, untils, strict=False):
            if row.id in renewed:
                row.fences = (until,)
        return renewed

    async def finish(self, rows: Sequence[TableRow]) -> int:
        """See `Table.finish`."""
        if place := _repeated(rows):
            return await self.finish(rows[:place]) + await self.finish(rows[place:])
        with self._unrenewed(rows):
            return await self._finish(rows)

    async def write(self, endings: Sequence[Ending[TableRow]], timeout: float | None = None) -> Collection[RowId]:
        """See `Table.write`."""
        rows = [one.row for one in endings]
        if place := _repeated(rows):
            return {*await self.write(endings[:place], timeout), *await self.write(endings[place:], timeout)}
        with self._unrenewed(rows):
            return await self._write(endings, timeout)

    @contextmanager
    def _unrenewed(self, rows: Sequence[TableRow]) -> Generator[None, None, None]:
        ids = [row.id for row in rows] if self._by_time else []
        self._settling.update(ids)
        try:
            yield
        finally:
            self._settling.difference_update(ids)

    async def mark(self, row: TableRow, recovered: int) -> None:  # noqa: B027 - see `recoveries`
        """See `HeldLeases.mark`. No column stores it."""

    async def end_late(self, rows: Mapping[RowId, Version]) -> tuple[int, Collection[RowId]]:
        """See `LeaseTable.end_late`. The id may belong to a new row by now, so a late success ends nothing."""
        return 0, ()

    @abstractmethod
    async def _renew(self, rows: Sequence[TableRow], untils: Sequence[int]) -> Collection[RowId]:
        """Renew rows that are not locked. `untils`: their new ``leased_until``, if that is the fence."""

    @abstractmethod
    async def _finish(self, rows: Sequence[TableRow]) -> int:
        """See `Table.finish`."""

    @abstractmethod
    async def _write(self, endings: Sequence[Ending[TableRow]], timeout: float | None) -> Collection[RowId]:
        """See `Table.write`."""
