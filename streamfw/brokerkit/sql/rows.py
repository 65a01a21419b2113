"""Claims and settlements for any table with columns by role.

Theory of operation
    A claim reads rows and then leases them, in one transaction. An ordered claim leaves out the keys that others hold,
    and takes its turn with theirs. It goes on with the keys of its own source, whose lanes keep the order.

    Rows that share a fence and an outcome share a statement. The public methods that take a session are work, for the
    transactions of handlers and of the row lock form.
"""

from __future__ import annotations

import math
import time
from abc import abstractmethod
from collections import defaultdict, deque
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import partial
from itertools import groupby
from operator import attrgetter
from typing import Any

from streamfw.broker import Subscription
from streamfw.brokerkit import header_column
from streamfw.brokerkit.leases.due import MOST_DUE, DueRow
from streamfw.brokerkit.leases.rows import Claim, RowId
from streamfw.brokerkit.leases.table import DEAD, Ending, Failure
from streamfw.brokerkit.leases.unanswered import is_ending
from streamfw.brokerkit.own_tables.rows import FencedRows, Spared, TableRow
from streamfw.errors import BrokerError
from streamfw.message import Headers

from .database import SECOND, Database, Record, Session, Work, chunks, slots
from .layout import Layout
from .queues import Queues

_FENCES = attrgetter("fences")


class SqlRow(TableRow, gc=False):
    """A claimed row. These fields are repeated to make them positional, which is cheaper than keywords."""

    name: str
    body: Any
    message_id: str
    may_ask: bool
    local_id: bool
    id: RowId
    claim: Claim

    @staticmethod
    def decode_headers(raw: bytes | None) -> Headers:
        """See `Message.decode_headers`."""
        return header_column.decode(raw)


class SqlRows(FencedRows):
    """See `Rows`. `lease`: seconds. `open`: the open rows of its source, which sets it."""

    _selected: str
    """What a claim reads. It has one ``?``, for the largest body, and ends with the id."""
    _also_leased = ""

    def __init__(self, database: Database, queues: Queues, layout: Layout, subscription: Subscription, lease: float):
        super().__init__("token" not in layout.roles)
        self._database = database
        self._queues = queues
        self.layout = layout
        self._subscription = subscription
        self._warned = False
        self._dialect = database.dialect
        self.log = database.log
        self._lease = int(lease * SECOND)
        if "leased_until" in layout.roles:  # it must not end before the process thinks so
            self._lease += layout.roles["leased_until"].step
        self._ordered = subscription.ordered_by is not None
        self._step = 1000 if len(layout.ids) == 1 else 200
        self._unanswered = deque[list[TableRow]](maxlen=16)  # the rows of claims whose commit had no answer
        self.open: Mapping[RowId, TableRow] = {}
        self.passed: Collection[object] = ()
        """The keys that the last claim has passed over."""
        self.has_listed_all = False
        """Whether the last claim is known to have tried every free row."""

    @abstractmethod
    async def _ready(self, session: Session, now: int) -> tuple[str, list[object]]:
        """Return the condition for rows whose time has come, with its values."""

    @abstractmethod
    async def _rows_of(self, session: Session, records: Sequence[Record], claim: Claim) -> list[TableRow]:
        """Return the deliveries for what a claim has read."""

    @abstractmethod
    async def _end(self, session: Session, kind: int, endings: Sequence[Ending[TableRow]]) -> None:
        """Write endings of one kind, for rows that are locked and ours."""

    # ----------------------------------------------------------------- claims

    async def claim(self, want: int, inline: int, claim: Claim, spared: Spared) -> list[TableRow]:
        """See `Rows.claim`."""
        ours = frozenset(self.open) if self._ordered else frozenset()

        async def select(session: Session) -> list[TableRow]:
            await self.advance(session)
            return await self.select(session, want, inline, claim, spared, ours)

        return await self._lease_selected(select, claim)

    async def _lease_selected(self, select: Work[list[TableRow]], claim: Claim) -> list[TableRow]:
        rows: list[TableRow] = []

        async def work(session: Session) -> list[TableRow]:
            rows[:] = await select(session)
            if claim.until - time.monotonic() < self._lease / SECOND / 4 and any(row.recovered for row in rows):
                rows.clear()  # it has waited through an outage, and their owners are about to renew them
            if rows:
                await self.lease(session, rows, claim)
            return rows

        try:
            return await self._database.write(work)
        except BrokerError as error:
            if rows and self._database.failure(error) == "cut":
                for row in rows:
                    row.body = b""
                self._unanswered.append(rows)
            raise

    async def unseen(self, claim: Claim) -> list[TableRow]:
        """See `FindsUnseen.unseen`. If the commit has failed, another claim may have stored the same coarse time."""
        is_exact = not self._by_time or self.layout.roles["leased_until"].step == 1
        rows = next((rows for rows in self._unanswered if rows[0].claim is claim), None)
        if rows is None or not (is_exact or is_ending(claim, self._lease / SECOND)):
            return []
        ours = await self.ours(rows)
        return [row for row in rows if row.id in ours]

    async def advance(self, session: Session) -> bool:
        """Prepare due rows for `select`. Return whether any were changed."""
        return False

    async def select(
        self, session: Session, want: int, inline: int, claim: Claim, spared: Spared, ours: Collection[RowId] = ()
    ) -> list[TableRow]:
        """Lock and return the next rows, without a lease. `ours`: rows whose keys may go on."""
        layout = self.layout
        if self._ordered:
            await self._dialect.take_turn(session, f"{layout.sql} {layout.values}")
        now = await session.now()
        self.passed = await self._held_keys(session, now, spared, ours) if self._ordered else ()
        others, keys = self._of_other_keys(self.passed) if self.passed else ("1 = 1", [])
        # After the leases, because another process may replace one by a due time meanwhile.
        ready, times = await self._ready(session, now)
        free, until = layout.passed("leased_until", now)
        due = f"{layout.wanted} and {others} and {ready}"
        of_due = [*layout.values, *keys, *times]
        where = f"{due} and {free}"
        values = [*of_due, *until]
        if self._dialect.lock:
            listed = where, values
            if self._ordered:
                foreign, own_keys = self._of_foreign_keys()
                listed = f"{due} and ({free} or {foreign})", [*values, *own_keys]
            records = await self._lock_next(session, listed, where, values, want, inline, spared)
        else:
            sql = f"select {self._selected} from {layout.sql} where {where} order by {layout.order} limit ?"
            records = await session.rows(sql, [inline, *values, want + len(spared)])
            if spared:
                records = [record for record in records if layout.id_of(record) not in spared][:want]
        return await self._rows_of(session, records, claim) if records else []

    def _of_other_keys(self, keys: Collection[object]) -> tuple[str, list[object]]:
        """Return the condition for rows that have none of these keys, with its values."""
        key = self.layout.roles["key"].exact
        other, values = self._dialect.not_among(key, keys)
        return f"({key} is null or {other})", values

    def _of_foreign_keys(self) -> tuple[str, list[object]]:
        """Return the condition for rows with a key of which this source has no open row, with its values.

        An ordered claim lists such rows even if they are leased, so that they hold back the later ones. A late renewal
        or retry can write a lease after `_held_keys` has found the key free.
        """
        key = self.layout.roles["key"]
        own = {row.key for row in self.open.values() if row.key is not None}
        if not own:
            return f"{key.sql} is not null", []
        foreign, values = self._dialect.not_among(key.exact, [key.of_text(one) for one in own])
        return f"({key.sql} is not null and {foreign})", values

    async def _held_keys(self, session: Session, now: int, spared: Spared, ours: Collection[RowId]) -> list[object]:
        layout = self.layout
        keys = set[object]()
        keys.update([layout.roles["key"].of_text(key) for key in spared.values() if key is not None])
        if (until := layout.roles.get("leased_until")) is not None:
            key = layout.sql_of("key")
            sql = f"select {key}, {layout.id_list} from {layout.sql} where {layout.mine} and {key} is not null"
            sql += f" and {until.sql} is not null and {until.compared('>')}"
            held = await session.rows(sql, [*layout.values, until.stored(now)])
            keys.update([record[0] for record in held if layout.id_of(record) not in ours])
        return list(keys)

    async def _first_rows(self, session: Session, where: str, values: Sequence[object], most: int) -> Sequence[Record]:
        """Return the lane and the id of the first rows that a claim could take."""
        layout = self.layout
        key = layout.sql_of("key") if self._ordered else "null"
        sql = f"select {key}, {layout.id_list} from {layout.by_order} where {where} order by {layout.order} limit ?"
        return await session.rows(sql, [*values, most])

    async def _lock_next(
        self,
        session: Session,
        listed: tuple[str, list[object]],
        where: str,
        values: Sequence[object],
        want: int,
        inline: int,
        spared: Spared,
    ) -> Sequence[Record]:
        """Choose rows in a snapshot by the condition `listed`, and lock those of them that fulfil `where`, by id.

        A locking scan would see only the later rows of a commit that it meets, and keep locks on rows that it does not
        return. If others have them all, look further.
        """
        layout = self.layout
        size = want
        tried = set(spared)
        while True:
            first = await self._first_rows(session, *listed, size + len(tried))
            keys = {row_id: one[0] for one in first if (row_id := layout.id_of(one)) not in tried}
            ids = list(keys)[:size]
            found = dict[RowId, Record]()
            for some in chunks(ids, self._step):
                if len(found) < want:
                    among, parts = layout.among(some)
                    sql = f"select {self._selected} from {layout.by_id} where {among} and {where} limit ? "
                    more = [inline, *parts, *values, want - len(found)]
                    found |= {
                        layout.id_of(one): one for one in await session.rows(sql + self._dialect.skip_locked, more)
                    }
            if found or self._ordered or len(ids) < size:
                break
            tried.update(ids)
            size *= 8
        self.has_listed_all = len(ids) < size
        blocked = set()
        records = []
        for row_id in ids:  # a row does not overtake a locked one of its key
            if row_id not in found:
                blocked.add(keys[row_id])
            elif keys[row_id] is None or keys[row_id] not in blocked:
                records.append(found[row_id])
        return records

    async def lease(self, session: Session, rows: Sequence[TableRow], claim: Claim) -> None:
        """Lease rows that `select` has locked, and count their attempt."""
        layout = self.layout
        sent = time.monotonic()
        until = await session.now() + self._lease
        column = layout.roles["leased_until"]
        changes = f"{self._also_leased}{column.sql} = ?"
        values = [column.stored(until)]
        if not self._by_time:
            changes = f"{changes}, {layout.sql_of('token')} = ?"
            values = [*values, layout.roles["token"].token(claim.token)]
        if attempts := layout.roles.get("attempts"):
            changes += f", {attempts.sql} = {attempts.counted}"
        await self._change(session, f"update {layout.by_id} set {changes}", values, [row.id for row in rows])
        self.fence(rows, claim, [until] * len(rows), sent)

    async def _change(self, session: Session, sql: str, values: Sequence[object], ids: Sequence[RowId]) -> None:
        for some in chunks(ids, self._step):
            where, more = self.layout.among(some)
            await session.run(f"{sql} where {where}", [*values, *more])

    # --------------------------------------------------------------- due rows

    async def due_rows(self, passed: Collection[str]) -> Sequence[DueRow]:
        """See `DueRows.due_rows`."""
        layout = self.layout
        columns = f"{layout.sql_of('key') if self._ordered else 'null'}, {layout.sql_of('attempts')}, {layout.id_list}"

        async def work(session: Session) -> list[DueRow]:
            now = await session.now()
            rows = list[DueRow]()
            held: list[object] = list(passed)
            if self._ordered:
                held = await self._held_keys(session, now, dict(enumerate(passed)), ())
            conditions = await self._due_conditions(session, now, held)
            others, keys = SqlRows._of_other_keys(self, held) if held else ("1 = 1", [])  # without the marks of claims
            free, until = layout.passed("leased_until", now)
            for due, times in conditions:
                where = f"{layout.wanted} and {others} and {due} and {free}"
                sql = f"select {columns} from {layout.by_order} where {where} order by {layout.order} limit ?"
                records = await session.rows(sql, [*layout.values, *keys, *times, *until, MOST_DUE])
                rows += [DueRow(layout.id_of(record), record[0], record[1]) for record in records]
            return rows[:MOST_DUE]

        return await self._database.read(work)

    async def _due_conditions(self, session: Session, now: int, held: list[object]) -> list[tuple[str, list[object]]]:
        """Return conditions that together select the due rows. Add to `held` the keys that they do not check."""
        if self._dialect.lock:
            held += self.passed
        return [await self._ready(session, now)]

    async def not_locked(self, ids: Sequence[RowId]) -> Collection[RowId]:
        """See `DueRows.not_locked`. It waits while another transaction has locked the whole database."""
        where = [self.layout.among(some) for some in chunks(ids, self._step)]
        return await self._database.write(lambda session: self._ids(session, where, self._dialect.skip_locked))

    # ----------------------------------------------------------------- fences

    def _fenced(self, rows: Sequence[TableRow]) -> Iterator[tuple[str, list[object]]]:
        """Yield conditions, with their values, that together select those of these rows that are still ours."""
        layout = self.layout
        by_fences = defaultdict[tuple[int, ...], list[RowId]](list)
        for fences, alike in groupby(rows, _FENCES):
            by_fences[fences] += [row.id for row in alike]
        for fences, ids in by_fences.items():
            fence = ""
            marks = []
            if fences:
                column = layout.roles["leased_until" if self._by_time else "token"]
                fence = f" and {column.sql} in ({slots(fences)})"
                marks = [column.stored(one) if self._by_time else column.token(one) for one in fences]
            for some in chunks(ids, self._step):
                where, values = layout.among(some)
                yield f"{where} and {layout.unfinished}{fence}", values + marks

    async def _ids(self, session: Session, where: Sequence[tuple[str, list[object]]], lock: str = "") -> set[RowId]:
        layout = self.layout
        found = set[RowId]()
        for condition, values in where:
            sql = f"select {layout.id_list} from {layout.by_id} where {condition} {lock}"
            found.update(map(layout.id_of, await session.rows(sql, values)))
        return found

    async def lock(self, session: Session, rows: Sequence[TableRow]) -> set[RowId]:
        """Lock those rows that are still ours, and return their ids."""
        return await self._ids(session, list(self._fenced(rows)), self._dialect.lock)

    async def ours(self, rows: Sequence[TableRow]) -> Collection[RowId]:
        """See `HeldLeases.ours`."""
        return await self._database.read(partial(self._ids, where=list(self._fenced(rows))))

    def _unfenced(self, rows: Sequence[TableRow]) -> list[tuple[str, list[object]]]:
        parts = map(self.layout.among, chunks([row.id for row in rows], self._step))
        return [(f"{where} and {self.layout.unfinished}", values) for where, values in parts]

    async def existing(self, rows: Sequence[TableRow]) -> Collection[RowId]:
        """See `Table.existing`."""
        return await self._database.read(partial(self._ids, where=self._unfenced(rows)))

    async def unlocked(self, rows: Sequence[TableRow]) -> Collection[RowId]:
        """See `Table.unlocked`."""
        return await self._database.write(lambda s: self._ids(s, self._unfenced(rows), self._dialect.skip_locked))

    async def _renew(self, rows: Sequence[TableRow], untils: Sequence[int]) -> Collection[RowId]:
        where = list(self._fenced(rows))
        layout = self.layout
        by_time = defaultdict[int | None, list[RowId]](list)
        for place, row in enumerate(rows):
            by_time[untils[place] if untils else None].append(row.id)

        async def work(session: Session) -> set[RowId]:
            ours = await self._ids(session, where, self._dialect.skip_locked)
            for until, ids in by_time.items():
                column = layout.roles["leased_until"]
                value = column.stored(until or await session.now() + self._lease)
                sql = f"update {layout.by_id} set {column.sql} = ?"
                await self._change(session, sql, [value], [one for one in ids if one in ours])
            return ours

        return await self._database.renew(work, partial(self._ids, where=where))

    async def _set(self, rows: Sequence[TableRow], column: str, values: Sequence[object]) -> None:
        async def work(session: Session) -> None:
            for row, value in zip(rows, values, strict=True):
                for where, more in self._fenced([row]):
                    await session.run(f"update {self.layout.by_id} set {column} = ? where {where}", [value, *more])

        await self._database.write(work)

    async def store_attempts(self, rows: Sequence[TableRow]) -> None:
        """See `LeaseTable.store_attempts`."""
        if column := self.layout.roles.get("attempts"):
            await self._set(rows, column.sql, [column.fitted(row.attempt) for row in rows])

    # ----------------------------------------------------------------- bodies

    async def _of_payloads(self, rows: Sequence[TableRow], function: str) -> list[Record]:
        layout = self.layout
        sql = f"select {function}({layout.sql_of('payload')}), {layout.id_list} from {layout.sql} where "
        return [one for where, values in self._fenced(rows) for one in await self._database.rows(sql + where, values)]

    async def sizes(self, rows: Sequence[TableRow]) -> Mapping[RowId, int]:
        """See `Table.sizes`."""
        return {self.layout.id_of(one): one[0] or 0 for one in await self._of_payloads(rows, "length")}

    async def bodies(self, rows: Sequence[TableRow]) -> Mapping[RowId, bytes]:
        """See `Table.bodies`."""
        return {self.layout.id_of(one): as_bytes(one[0]) for one in await self._of_payloads(rows, "")}

    # ------------------------------------------------------------ settlements

    async def _finish(self, rows: Sequence[TableRow]) -> int:
        return await self._database.settle(lambda session: self.finish_in(session, rows))

    async def finish_in(self, session: Session, rows: Sequence[TableRow]) -> int:
        """See `Table.finish`."""
        return sum([await session.run(f"{self.layout.delete} where {one}", more) for one, more in self._fenced(rows)])

    async def _write(self, endings: Sequence[Ending[TableRow]], timeout: float | None) -> Collection[RowId]:
        written = await self._database.settle(lambda session: self._write_apart(session, endings))
        if self._subscription.dead_letter is not None and any(one.kind == DEAD for one in endings):
            self._queues.on_stored([self._subscription.dead_letter])
        return written

    async def _write_apart(self, session: Session, endings: Sequence[Ending[TableRow]]) -> Collection[RowId]:
        """Write endings outside of the transaction that has claimed their rows."""
        return await self.write_in(session, endings)

    async def write_in(self, session: Session, endings: Sequence[Ending[TableRow]]) -> Collection[RowId]:
        """See `Table.write`."""
        ours = await self.lock(session, [one.row for one in endings])
        for kind in sorted({one.kind for one in endings}):
            if some := [one for one in endings if one.kind == kind and one.row.id in ours]:
                await self._end(session, kind, some)
        return ours

    def failure(self, error: BrokerError) -> Failure | None:
        """See `Table.failure`."""
        return self._database.failure(error)

    @abstractmethod
    async def next_due(self, since: float) -> float | None:
        """See `Rows.next_due`."""

    async def _until_first(self, where: str, values: Sequence[object], after: float = -math.inf) -> float | None:
        """Return the seconds until the first due time of some rows. `where` lets no time before `after` pass."""
        due = self.layout.roles["due"]

        async def work(session: Session) -> float | None:
            sql = f"select {due.sql} from {self.layout.sql} where {where} order by {due.ordered} limit 1"
            found = await session.rows(sql, values)
            if not found or (first := due.time(found[0][0])) is None:
                return None
            if first < after - due.step:
                if not self._warned:
                    text = "table %s: %r in column %s is never due, because the column's type needs a number"
                    self.log.warning(text, self.layout.sql, found[0][0], due.sql)
                self._warned = True
                return None
            first += -first % due.step  # a claim compares it with a time that is rounded down
            return max(0.005, (first - await session.now()) / SECOND)

        return await self._database.read(work)


def as_bytes(value: object) -> bytes:
    """Return the value of a column as a body."""
    if isinstance(value, bytes):
        return value
    return b"" if value is None else str(value).encode("utf-8", "surrogateescape")
