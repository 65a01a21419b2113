"""Writes the outcomes of deliveries: acknowledgements in one statement, and all others in another one."""

from __future__ import annotations

import itertools
import time
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Generic, TypeAlias, cast

from streamfw.broker import Settlement
from streamfw.errors import BrokerError, LeaseLost, SettleBlocked, SettleError
from streamfw.outcome import ACK, RELEASE, DeadLetter

from .late_successes import LateSuccesses
from .rows import LeasedDelivery, OpenRows, Row, RowId
from .table import BACK, DEFER, RETRY, Ending, Table, ending

_Settle: TypeAlias = Callable[[Sequence[Settlement]], Awaitable[Sequence[SettleError]]]


class Outcomes(Generic[Row]):
    """Writes the outcomes for one source. `free` gets priority and id of each row that is available again at once."""

    def __init__(
        self, table: Table[Row], out: OpenRows[Row], keeps_dead: bool, free: Callable[[int, RowId], None]
    ) -> None:
        self._table = table
        self._out = out
        self._keeps_dead = keeps_dead
        self._free = free
        self.any_lost = False
        # Whether returned rows are available now, and the seconds until the first of the others is due. Both are reset
        # by the source.
        self.ready = False
        self.soonest: float | None = None
        self.released = False
        self.late = LateSuccesses(table)
        self.ends_late = True
        """Whether a success counts without the rest of its transaction: not where handlers write in one."""
        self.divides = False
        """Whether one row can hold up a statement by more than its own lock, as through a trigger."""
        self._parts: dict[RowId, tuple[float, int]] = {}  # when to settle a row again, and with which others
        self._numbers = itertools.count()
        self._locked: set[RowId] = set()  # rows that another session had locked at their settlement
        self._refused: dict[RowId, tuple[Row, str]] = {}  # with the delivery, because its row may be claimed again
        # Rows whose settlement was interrupted. If they are gone at the next attempt, the first one has worked.
        self._ambiguous: set[RowId] = set()

    @property
    def trouble(self) -> str | None:
        """The reason why the table refuses the settlement of an open row, or None."""
        return next((why for row, why in list(self._refused.values()) if self._out.rows.get(row.id) is row), None)

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[SettleError]:
        """Settle these deliveries. Return an error for each that was lost, or that cannot be settled now. Raises
        `BrokerError`. Then the same settlements may be repeated."""
        not_acked = [s for s in settlements if s.outcome is not ACK]
        if self.any_lost:  # those are checked singly, as exact pairs
            not_acked += [s for s in settlements if s.outcome is ACK and s.delivery.lost]
        if not not_acked:
            return await self._around_waits(settlements, self._acks)
        errors: list[SettleError] = []
        others = set(map(id, not_acked))
        acks = [s for s in settlements if id(s) not in others]
        if acks:
            errors += await self._around_waits(acks, self._acks)
        errors += await self._around_waits(not_acked, self._settle_others)
        return errors

    async def _around_waits(self, settlements: Sequence[Settlement], settle: _Settle) -> Sequence[SettleError]:
        """Halve a group that waits too long, for its next try. New rows go first, and a call waits for one group."""
        if not self._parts:
            return await self._halved_if_late(settlements, settle)
        parts: dict[tuple[float, int], list[Settlement]] = {}
        for settlement, row in zip(settlements, self._rows(settlements), strict=True):
            parts.setdefault(self._parts.get(row.id, (0.0, 0)), []).append(settlement)
        errors: list[SettleError] = []
        began = time.monotonic()
        waited = False
        for (when, _), part in sorted(parts.items()):
            rows = self._rows(part)
            if waited or when > began:
                errors += [SettleBlocked(row, "its last settlement has waited too long") for row in rows]
                continue
            for row in rows:
                self._parts.pop(row.id, None)
            errors += await self._halved_if_late(part, settle)
            waited = rows[0].id in self._parts
        return errors

    async def _halved_if_late(self, settlements: Sequence[Settlement], settle: _Settle) -> Sequence[SettleError]:
        began = time.monotonic()
        try:
            return await self._around_locks(settlements, settle)
        except BrokerError as error:
            if not self.divides or self._table.failure(error) not in ("locked", "slow"):
                raise
            why = f"the outcome of message {settlements[0].delivery.message_id!r} waits too long: {error}"
        rows = self._rows(settlements)
        now = time.monotonic()
        half = len(rows) // 2
        when = now if half else now + 2 * (now - began)  # a single row leaves most of the time to the others
        for part in (rows[:half], rows[half:]):
            self._parts |= dict.fromkeys([row.id for row in part], (when, next(self._numbers)))
        if not half:
            self._table.log.warning("%s", why)
        self._note_trouble(rows[0], why)
        return [SettleBlocked(row, why) for row in rows]

    def _note_trouble(self, row: Row, why: str) -> None:
        self._refused = {row_id: noted for row_id, noted in self._refused.items() if row_id in self._out.rows}
        self._refused[row.id] = row, why

    async def _around_locks(self, settlements: Sequence[Settlement], settle: _Settle) -> Sequence[SettleError]:
        """Answer locked rows with `SettleBlocked`, so that they do not delay others."""
        if not self._locked or self._locked.isdisjoint([row.id for row in self._rows(settlements)]):
            try:
                return await self._around_refusals(settlements, settle)
            except BrokerError as error:
                if self._table.failure(error) != "locked":
                    raise
        rows = self._rows(settlements)
        self._locked.difference_update([row.id for row in rows])
        locked = set(await self._table.existing(rows)).difference(await self._table.unlocked(rows))
        self._locked |= locked
        rest = [s for s, row in zip(settlements, rows, strict=True) if row.id not in locked]
        errors = [SettleBlocked(row, "another session has locked its row") for row in rows if row.id in locked]
        return [*errors, *(await self._around_refusals(rest, settle) if rest else ())]

    async def _around_refusals(self, settlements: Sequence[Settlement], settle: _Settle) -> Sequence[SettleError]:
        """Halve a refused group until its refused rows are alone. They stay claimed, and are not handled again."""
        try:
            return await settle(settlements)
        except BrokerError as error:
            if self._table.failure(error) != "refused":
                raise
            why = f"the table refuses the outcome of message {settlements[0].delivery.message_id!r}: {error}"
        if half := len(settlements) // 2:
            first = await self._around_refusals(settlements[:half], settle)
            return [*first, *await self._around_refusals(settlements[half:], settle)]
        (row,) = self._rows(settlements)
        noted = self._refused.get(row.id)
        if noted is None or noted[0] is not row:
            self._table.log.warning("%s", why)
        self._note_trouble(row, why)
        return [SettleBlocked(row, why)]

    def _rows(self, settlements: Sequence[Settlement]) -> list[Row]:
        return cast("list[Row]", [s.delivery for s in settlements])

    async def _acks(self, settlements: Sequence[Settlement]) -> Sequence[SettleError]:
        rows = self._rows(settlements)
        ids = [row.id for row in rows]
        try:
            count = await self._table.finish(rows)
        except BrokerError as error:
            self._failed(error, rows)
            raise
        if count == len(ids):
            self._out.remove(ids)
            if self._ambiguous:
                self._ambiguous.difference_update(ids)
            return ()
        return await self._missed(rows, count)

    def _failed(self, error: BrokerError, rows: Sequence[Row]) -> None:
        if self._table.failure(error) == "cut":
            self._ambiguous.update([row.id for row in rows])

    async def _missed(self, rows: list[Row], count: int) -> Sequence[SettleError]:
        """Fewer rows were removed than expected. Rows that still exist belong to another process, and are removed
        unless they are locked (see `late_successes`). Rows that are gone can only be counted."""
        existing = await self._table.existing(rows)
        lost = [row for row in rows if row.id in existing]
        gone = len(rows) - count - len(lost) - len(self._ambiguous.intersection([row.id for row in rows]))
        if gone > 0:
            self._table.log.warning("%d acknowledged messages had been ended by another owner before", gone)
        self.forget(rows)
        return await self.end_late(lost)

    async def end_late(self, rows: Sequence[Row]) -> list[SettleError]:
        """Remove rows that were handled after they were lost. Return an error for each locked one."""
        if not rows or not self.ends_late:
            return [lease_lost(row) for row in rows]
        self.late.add({row.id: (row.message_id, row.timestamp) for row in rows})
        locked = await self.late.end()
        return [lease_lost(row) for row in rows if row.id in locked]

    def forget(self, rows: Sequence[Row]) -> None:
        """Note that these rows are not open any more."""
        # Compare objects, because the same row may have been claimed again, with a newer lease.
        self._out.remove([row.id for row in rows if self._out.rows.get(row.id) is row])
        self._ambiguous.difference_update([row.id for row in rows])

    async def _settle_others(self, settlements: Sequence[Settlement]) -> list[SettleError]:
        rows = self._rows(settlements)
        endings = [ending(row, s.outcome, self._keeps_dead) for row, s in zip(rows, settlements, strict=True)]
        done = await self._write(endings)
        missed = [one for one in endings if one.row.id not in done]
        lost = [one.row for one in missed if one.outcome is not ACK and one.row.id not in self._ambiguous]
        self.forget(rows)
        return [*map(lease_lost, lost), *await self.end_late([one.row for one in missed if one.outcome is ACK])]

    async def _write(self, endings: Sequence[Ending[Row]], timeout: float | None = None) -> Collection[RowId]:
        try:
            done = await self._table.write(endings, timeout)
        except BrokerError as error:
            self._failed(error, [one.row for one in endings])
            raise
        for row, kind, after, _ in endings:
            if kind in (RETRY, BACK, DEFER) and row.id in done:
                self.returned(row.priority, row.id, kind, after)
        return done

    def returned(self, priority: int, row_id: RowId, kind: int, seconds: float) -> None:
        """Note that a row is available again in `seconds`. `kind`: `RETRY`, `DEFER`, or `BACK` if other
        processes may take it."""
        self.released = self.released or kind == BACK
        if seconds:
            self.soonest = seconds if self.soonest is None else min(seconds, self.soonest)
        else:
            self.ready = True
            self._free(priority, row_id)

    async def end(self, endings: Sequence[Ending[Row]], timeout: float | None = None) -> None:
        """Write endings that are no settlements of the pump. Raises `BrokerError`."""
        await self._write(endings, timeout)
        self.forget([one.row for one in endings])

    async def give_back(self, rows: Sequence[Row], timeout: float | None = None) -> None:
        """Release rows: they are available at once, and the attempt does not count. Raises `BrokerError`."""
        await self.end([Ending(row, BACK, 0.0, RELEASE) for row in rows], timeout)

    async def put_aside(self, rows: Sequence[Row], outcomes: Sequence[DeadLetter]) -> None:
        """Dead-letter rows that no handler has seen, or discard them if the subscription has no dead letters."""
        await self.end([ending(row, one, self._keeps_dead) for row, one in zip(rows, outcomes, strict=True)])


def lease_lost(delivery: LeasedDelivery) -> LeaseLost:
    """Return the error for a settlement that came too late."""
    return LeaseLost(delivery, "the lease was lost before the settlement came")
