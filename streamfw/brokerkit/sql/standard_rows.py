"""The statements for one group in the standard table.

Rows that wait for their time are outside of the range that claims read, and are moved into it when they are due. The
pause of an ordered row is a lease without an owner instead, which holds its key.

A row that has become due after its publication keeps that time for its age, negated, in ``leased_until``. Every release
reads it as a lease that is over, even after the clock was set back.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import cached_property
from typing import Final, cast

from streamfw.brokerkit import header_column
from streamfw.brokerkit.ages import PUBLISHED, due_since
from streamfw.brokerkit.leases.rows import Claim, RowId, Version
from streamfw.brokerkit.leases.table import BACK, DEAD, DONE, Ending, letter_headers, retry_headers
from streamfw.brokerkit.own_tables.rows import Spared, TableRow, attempts_after
from streamfw.brokerkit.suspects import ALONE

from .database import SECOND, Record, Session, chunks, slots
from .passed_keys import PassedKeys
from .rows import SqlRow, SqlRows

_OFTEN: Final = 0.05  # seconds between two looks for due rows, while there is a backlog
_RECOVERED: Final = f"case when token is null or recovered % {ALONE} >= 50 then recovered else recovered + 1 end"


class _StandardRow(SqlRow, gc=False):
    """A claimed row of the standard table."""

    def due_again(self) -> float:
        """See `Delivery.due_again`."""
        return header_column.interruption(self.stored_headers)


class StandardRows(SqlRows):
    """See `SqlRows`."""

    _selected = (
        "case when length(body) <= ? then body end, message_id, message_key, attempts, created, headers, priority, "
        f"{_RECOVERED}, id"
    )
    _look_at = 0.0
    _passed_keys: PassedKeys | None = None

    @cached_property
    def _also_leased(self) -> str:  # type: ignore[override]
        return f"{self._dialect.unpadding}recovered = {_RECOVERED}, "

    @property
    def consumer(self) -> int:
        """The id of the group."""
        return cast(int, self.layout.values[0])

    async def _ready(self, session: Session, now: int) -> tuple[str, list[object]]:
        return self._dialect.null_range("due"), []

    async def _due_conditions(self, session: Session, now: int, held: list[object]) -> list[tuple[str, list[object]]]:
        return [await self._ready(session, now), ("due <= ?", [now])]

    def _of_other_keys(self, keys: Collection[object]) -> tuple[str, list[object]]:
        others, values = super()._of_other_keys(keys)
        if self._dialect.lock:  # with several writers, a row may be committed before a mark
            return others, values
        if self._passed_keys is None or self._passed_keys.consumer != self.consumer:
            self._passed_keys = PassedKeys(self._dialect, self.consumer)
        behind, more = self._passed_keys.behind(keys)
        return f"{behind} and {others}", [*more, *values]

    async def claim(self, want: int, inline: int, claim: Claim, spared: Spared) -> list[TableRow]:
        """See `Rows.claim`."""
        if self.passed and self._passed_keys is not None and self._passed_keys.lasting:
            await self._database.read(self._passed_keys.mark)
        return await super().claim(want, inline, claim, spared)

    async def advance(self, session: Session) -> bool:
        """See `SqlRows.advance`."""
        if time.monotonic() < self._look_at:
            return False
        sql = f"select id from {self.layout.by_order} where consumer = ? and due <= ? order by due limit 1000"
        now = await session.now()
        due = [one[0] for one in await session.rows(sql, [*self.layout.values, now])]
        if due and self._dialect.lock:
            still = f"id in ({slots(due)}) and due <= ?", [*due, now]
            due = list(await self._ids(session, [still], self._dialect.skip_locked))
        mark = "leased_until = case when leased_until > ? then leased_until else -due end"
        await self._change(session, f"update {self.layout.by_id} set {mark}, due = null", [now], due)
        self._look_at = time.monotonic() + _OFTEN if len(due) < 1000 else 0.0
        return bool(due)

    async def select(
        self, session: Session, want: int, inline: int, claim: Claim, spared: Spared, ours: Collection[RowId] = ()
    ) -> list[TableRow]:
        """See `SqlRows.select`."""
        rows = await super().select(session, want, inline, claim, spared, ours)
        if len(rows) < want:
            self._look_at = 0.0
        return rows

    async def _rows_of(self, session: Session, records: Sequence[Record], claim: Claim) -> list[TableRow]:
        name = self._subscription.name
        ordered = self._ordered
        asking = header_column.ASKING
        return [
            _StandardRow(
                name, body, message_id, headers is not None and asking in headers, False, row_id, claim,
                key=key, attempt=attempts + 1, timestamp=created / SECOND, raw_headers=headers,
                lane=key if ordered else None, priority=priority, recovered=recovered, stored_headers=headers,
            )
            for body, message_id, key, attempts, created, headers, priority, recovered, row_id in records
        ]  # fmt: skip

    def _fenced(self, rows: Sequence[TableRow]) -> Iterator[tuple[str, list[object]]]:
        """A row lock leaves no token. A unique request that takes over a row changes its `created`."""
        locked = [row for row in rows if not row.fences]
        yield from super()._fenced([row for row in rows if row.fences] if locked else rows)
        for some in chunks(locked):
            where, ids = self.layout.among([row.id for row in some])
            times = {round(row.timestamp * SECOND) for row in some}
            yield f"{where} and created in ({slots(times)})", [*ids, *times]

    async def _end(self, session: Session, kind: int, endings: Sequence[Ending[TableRow]]) -> None:
        if kind == DEAD:
            name = self._subscription.dead_letter or ""
            group = self._subscription.group
            letters = [
                (one.row.id, header_column.encode(letter_headers(one.row, one.outcome, group, name))) for one in endings
            ]
            await self._queues.copy(session, await self._queues.groups(session, name), letters)
        if kind in (DONE, DEAD):
            return await self._change(session, self.layout.delete, [], [one.row.id for one in endings])
        now = await session.now()
        alike = dict[tuple[object, ...], list[RowId]]()
        delayed: dict[RowId, int] = {}  # the ends of their delays differ, so they cannot share the parameter
        for one in endings:
            times: tuple[int | None, int | None] = -now, None
            if one.after:
                due = now + int(one.after * SECOND) + 1
                times = (None, due) if one.row.lane is None else (due, None)
            elif kind == BACK and (since := due_since(one.row)) * SECOND < now:
                times = None, None
                if since != PUBLISHED:
                    delayed[one.row.id] = int(since * SECOND)
            alike.setdefault((attempts_after(one), *times, retry_headers(one)), []).append(one.row.id)
        sql = f"update {self.layout.by_id} set token = null, attempts = ?, leased_until = ?, due = ?"
        sql += ", headers = coalesce(?, headers)"
        recovered = f"recovered % {ALONE}" if kind == BACK else "0"
        for values, ids in alike.items():
            await self._change(session, f"{sql}, recovered = {recovered}", values, ids)
        for some in chunks(list(delayed)):
            ends = " ".join([f"when {row_id} then {-delayed[row_id]:d}" for row_id in some])
            await self._change(session, f"update {self.layout.by_id} set leased_until = case id {ends} end", [], some)

    async def next_due(self, since: float) -> float | None:
        """See `Rows.next_due`."""
        return await self._until_first("consumer = ? and due is not null", self.layout.values)

    async def mark(self, row: TableRow, recovered: int) -> None:
        """See `HeldLeases.mark`."""
        await self._set([row], "recovered", [recovered])

    async def end_late(self, rows: Mapping[RowId, Version]) -> tuple[int, Collection[RowId]]:
        """See `LeaseTable.end_late`."""

        async def same(session: Session, lock: str, condition: str = "") -> set[RowId]:
            found: list[Record] = []
            for some in chunks(list(rows)):
                sql = f"select id, message_id, created from {self.layout.by_id} where id in ({slots(some)})"
                found += await session.rows(f"{sql} {condition} {lock}", some)
            return {row_id for row_id, message_id, created in found if rows[row_id] == (message_id, created / SECOND)}

        async def work(session: Session) -> tuple[int, Collection[RowId]]:
            holds_no_key = ""
            if self._ordered:
                holds_no_key = f"and (message_key is null or token is null or leased_until <= {await session.now():d})"
            free = await same(session, self._dialect.skip_locked, holds_no_key)
            await self._change(session, self.layout.delete, [], list(free))
            return len(free), await same(session, "")

        return await self._database.write(work)
