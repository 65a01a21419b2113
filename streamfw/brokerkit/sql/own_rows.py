"""The statements for a table of the service."""

from __future__ import annotations

import re
import time
from collections.abc import Awaitable, Callable, Collection, Hashable, Iterator, Mapping, Sequence
from datetime import timedelta
from functools import cached_property, partial
from typing import TypeVar

import msgspec

from streamfw.brokerkit.failover import Moves
from streamfw.brokerkit.leases.rows import Claim, RowId
from streamfw.brokerkit.leases.table import BACK, DEAD, DEFER, DONE, RETRY, Ending, Failure, letter_headers
from streamfw.brokerkit.own_tables.letters import ROW, ROW_OF
from streamfw.brokerkit.own_tables.placeholders import filled
from streamfw.brokerkit.own_tables.retries import REFUSED
from streamfw.brokerkit.own_tables.rows import (
    PENDING,
    Obstacle,
    Obstructed,
    Spared,
    StillPending,
    TableRow,
    attempts_after,
    recoveries,
)
from streamfw.brokerkit.own_tables.rules import check_lost_columns
from streamfw.codec.frozen_time import encode_date
from streamfw.errors import BrokerError, BrokerRefused, UnknownRefusal
from streamfw.message import Outgoing
from streamfw.outcome import ACK, DeadLetter

from .database import SECOND, Record, Session, slots
from .layout import Layout
from .own_columns import queried_value
from .own_layout import OwnLayout
from .rows import SqlRow, SqlRows, as_bytes

T = TypeVar("T")
_ROLES = ("message_id", "key", "attempts", "created", "headers", "priority", "due")
_DUE = 2 + _ROLES.index("due")  # its place in a record
_BEYOND_PLANE = re.compile("[\U00010000-\U0010ffff]")  # which utf8mb3 lacks
_MANY = 1000  # waiting rows whose keys a claim does not list
_LOOK_AGAIN = 5.0  # seconds between two looks for rows without an id


class _NotQueried(BrokerRefused):
    """The service's query lacks a column that it had."""


def selected(layout: Layout) -> str:
    """Return the columns for `messages_of`. They have one ``?``, for the largest body."""
    payload = layout.sql_of("payload", "''")
    body = f"case when coalesce(length({payload}), 0) <= ? then coalesce({payload}, '') end"
    whole = [layout.columns[name].sql for name in _whole(layout)]
    return ", ".join([body, layout.sql_of("leased_until"), *map(layout.sql_of, _roles(layout)), *whole, layout.id_list])


def identifying(layout: Layout) -> str:
    """Like `selected`, without a ``?``, for `messages_of` when only the ids of the messages matter."""
    roles = [layout.sql_of(role) if role == "message_id" else "null" for role in _roles(layout)]
    return ", ".join(["''", "null", *roles, *["null"] * len(_whole(layout)), layout.id_list])


def _roles(layout: Layout) -> Sequence[str]:
    """Return the roles for `_take_roles`, or nothing if the table has none of them."""
    return () if layout.roles.keys().isdisjoint(_ROLES) else _ROLES


def _whole(layout: Layout) -> list[str]:
    """Return the columns of the table that are read for a row that is its own message."""
    if not isinstance(layout, OwnLayout) or "payload" in layout.roles:
        return []
    return [name for name in layout.body if name in layout.columns]


def _row_json(layout: OwnLayout, row: Mapping[str, object]) -> bytes:
    """Return a row as a JSON object. Raises `UnicodeEncodeError` for text that is not UTF-8."""
    columns = layout.columns
    fields = {}
    for name, wanted in layout.body.items():
        fields[name] = columns[name].plain(row[name], wanted) if name in columns else queried_value(row[name], wanted)
    return msgspec.json.encode(fields, enc_hook=encode_date)


def messages_of(layout: Layout, records: Sequence[Record], name: str, claim: Claim) -> list[TableRow]:
    """Return the deliveries for records of `selected`. Only the roles that the table has cost time."""
    roles = layout.roles
    table = layout.table.table
    ids = [record[-1] for record in records] if len(layout.ids) == 1 else list(map(layout.id_of, records))
    rows: list[TableRow] = [
        SqlRow(
            name, body if (body := record[0]) is None or type(body) is bytes else as_bytes(body),
            f"{table}:{row_id if type(row_id) is int else ','.join(map(_text, layout.parts(row_id)))}",
            False, True, row_id, claim,
        )
        for record, row_id in zip(records, ids, strict=True)
    ]  # fmt: skip
    if read := _roles(layout):
        for row, record in zip(rows, records, strict=True):
            _take_roles(layout, row, record)
    if isinstance(layout, OwnLayout) and "payload" not in roles and len(whole := _whole(layout)) == len(layout.body):
        for row, record in zip(rows, records, strict=True):
            _take_body(layout, row, dict(zip(whole, record[2 + len(read) :], strict=False)))
    return rows


def _take_roles(layout: Layout, row: TableRow, record: Record) -> None:
    message_id, key, attempts, created, headers, priority = record[2:8]
    if message_id not in (None, ""):
        row.message_id = _text(message_id)
        row.local_id = False
    if key is not None:
        row.key = _text(key)
    if isinstance(attempts, int):
        row.attempt = attempts + 1 if attempts > 0 else 1
    if created is not None:
        row.timestamp = (layout.roles["created"].time(created) or 0) / SECOND
        row.due = row.timestamp
    if headers and headers != "null":
        row.raw_headers = as_bytes(headers)
        row.may_ask = True
    if isinstance(priority, int):
        row.priority = priority


def _take_body(layout: OwnLayout, row: TableRow, values: Mapping[str, object]) -> None:
    try:
        row.body = _row_json(layout, values) if layout.table.payload is None else as_bytes(values[layout.table.payload])
    except UnicodeEncodeError:
        row.body = b""
        row.fault = "its row has text that is not UTF-8"
    except OverflowError:
        row.body = b""
        row.fault = "its row has a duration that is out of range"
    except KeyError as error:
        raise _NotQueried(f"table {layout.table.table!r}: query= returns no column {error}") from None


def _text(value: object) -> str:
    return value.hex() if isinstance(value, bytes) else str(value)


def due_rows(layout: Layout, now: int, ordered: bool, retries_hold_key: bool = True) -> tuple[str, list[object]]:
    """Return the condition that a row does not wait for its time, nor if `ordered` for an earlier one of its key."""
    due, values = layout.passed("due", now)
    if not ordered or not values:
        return due, values
    key = layout.sql_of("key")
    outer = ", ".join([f"{layout.sql}.{column}" for column in layout.sequence])
    earlier = f"{key} = {layout.sql}.{key} and ({', '.join(layout.sequence)}) < ({outer})"
    if (exact := layout.roles["key"].exact) != key:
        earlier += f" and {exact} = {exact.replace(key, f'{layout.sql}.{key}', 1)}"
    if not retries_hold_key and "attempts" in layout.roles:
        earlier += f" and coalesce({layout.sql_of('attempts')}, 0) = 0"
    waits = f"select 1 from {layout.sql} earlier where {earlier} and {layout.wanted} and not {due}"
    return f"{due} and not exists ({waits})", [*values, *layout.values, *values]


class OwnRows(SqlRows):
    """See `SqlRows`."""

    layout: OwnLayout
    _looked = -_LOOK_AGAIN

    @cached_property
    def moves(self) -> Moves:
        """Counted by the source."""
        return Moves()

    def _fenced(self, rows: Sequence[TableRow]) -> Iterator[tuple[str, list[object]]]:
        if moves := self.moves.count:
            rows = [row for row in rows if row.fences or row.moves == moves]
        return super()._fenced(rows)

    @cached_property
    def _selected(self) -> str:  # type: ignore[override]
        return selected(self.layout)

    async def _following(self, session: Session | None, action: Callable[[], Awaitable[T]]) -> T:
        """Run `action`, and repeat it with a new layout if a migration has removed something that it names. Raises
        `BrokerRefused` if the subscriber needs that. Without a `session`, the action has transactions of its own."""
        old = self.layout
        try:
            return await action()
        except Exception as error:
            if not isinstance(error, _NotQueried) and not self._dialect.lacks_name(error):
                raise
            new = await (self._database.read(old.read_again) if session is None else old.read_again(session))
            if (new.facts, new.body) == (old.facts, old.body):
                raise
        check_lost_columns(new.table, self.layout.body.keys() - new.body.keys(), new.decoder, self._database.log)
        self._selected = selected(new)
        self.layout = new
        return await action()

    async def select(
        self, session: Session, want: int, inline: int, claim: Claim, spared: Spared, ours: Collection[RowId] = ()
    ) -> list[TableRow]:
        """See `SqlRows.select`."""
        return await self._following(session, partial(super().select, session, want, inline, claim, spared, ours))

    async def lock(self, session: Session, rows: Sequence[TableRow]) -> set[RowId]:
        """See `SqlRows.lock`."""
        return await self._following(session, partial(super().lock, session, rows))

    async def _renew(self, rows: Sequence[TableRow], untils: Sequence[int]) -> Collection[RowId]:
        return await self._following(None, partial(super()._renew, rows, untils))

    async def advance(self, session: Session) -> bool:
        """See `SqlRows.advance`. Raises `Obstructed` for a row without an id, which no claim sees."""
        layout = self.layout
        if layout.nullable_ids and time.monotonic() - self._looked > _LOOK_AGAIN:
            self._looked = time.monotonic()
            missing = " or ".join([f"{column} is null" for column in layout.nullable_ids])
            sql = f"select 1 from {layout.sql} where ({missing}) and {layout.pending} limit 1"
            if await session.rows(sql, layout.values):
                self._looked += REFUSED - 2 * _LOOK_AGAIN
                raise _obstructed(None, None, "its id is null: give it one, or delete it")
        return False

    async def _first_rows(self, session: Session, where: str, values: Sequence[object], most: int) -> Sequence[Record]:
        """An index of MySQL has the rows without a due time first. Those of their priority with one go before them."""
        layout = self.layout
        due = self.layout.roles.get("due")
        if self._ordered or due is None or not due.nullable:
            return await super()._first_rows(session, where, values, most)
        priority = layout.sql_of("priority")
        sql = f"select null, {due.sql} is null, {priority}, {layout.id_list} from {layout.sql} where {where}"
        order = f"order by {layout.order} limit ?"
        first = await session.rows(f"{sql} {order}", [*values, most])
        if len(first) == most and any(one[1] and one[2] == first[-1][2] for one in first):  # the limit cuts them off
            alike = f"{sql} and {priority} <=> ? and {due.sql} is not null {order}"
            first = [*first, *await session.rows(alike, [*values, first[-1][2], most])]
        ranks = {rank: place for place, rank in enumerate(dict.fromkeys([one[2] for one in first]))}
        return sorted(first, key=lambda one: (ranks[one[2]], one[1]))

    async def lease(self, session: Session, rows: Sequence[TableRow], claim: Claim) -> None:
        """See `SqlRows.lease`. Raises `Obstructed` for the rows whose lease the table refuses."""
        try:
            return await super().lease(session, rows, claim)
        except Exception as error:
            if (why := self.layout.blame(error)) is None or self.layout.table.form != "lease":
                raise
        if len(rows) == 1:
            raise _obstructed(rows[0].id, rows[0].key if self._ordered else None, why)
        for row in rows:
            await self.lease(session, [row], claim)

    async def _ready(self, session: Session, now: int) -> tuple[str, list[object]]:
        """To check one row for earlier ones, MySQL reads all rows of its key. So there, only keys with a waiting row
        are checked, and none that the claim passes over anyway."""
        layout = self.layout
        checked, values = due_rows(layout, now, self._ordered, self._subscription.retries_hold_key)
        if not (self._ordered and values and self._dialect.lock):
            return checked, values
        due, times = layout.passed("due", now)
        key = layout.roles["key"]
        sql = f"select {key.sql} from {layout.sql} where {layout.mine} and {key.sql} is not null and not {due} limit ?"
        waiting = [one[0] for one in await session.rows(sql, [*layout.values, *times, _MANY])]
        if len(waiting) < _MANY:
            if not (keys := set(waiting).difference(self.passed)):
                return due, times
            unchecked, more = self._dialect.not_among(key.exact, keys)
        elif self.passed:
            unchecked = f"{key.exact} in ({slots(self.passed)})"
            more = list(self.passed)
        else:
            return checked, values
        return f"{due} and case when {unchecked} then 1 else {checked} end", [*times, *more, *values]

    async def _rows_of(self, session: Session, records: Sequence[Record], claim: Claim) -> list[TableRow]:
        layout = self.layout
        subscription = self._subscription
        rows = messages_of(layout, records, subscription.name, claim)
        if (due := layout.roles.get("due")) is not None:
            for row, record in zip(rows, records, strict=True):
                due_at = (due.time(record[_DUE]) or 0) / SECOND
                if due_at > row.due:
                    row.due = due_at
        for place in [place for place, record in enumerate(records) if record[1] is not None]:
            if (layout.roles["leased_until"].time(records[place][1]) or 0) > SECOND:
                rows[place].expired = True
                rows[place].recovered = recoveries(rows[place].attempt, subscription.attempts)
        for row in rows if self._ordered else ():
            row.lane = row.key
        if moves := self.moves.count:
            for row in rows:
                row.moves = moves
        if layout.table.query is not None:
            for row in rows:
                await self._join(session, row)
        return rows

    async def _join(self, session: Session, row: TableRow) -> None:
        where, values = self.layout.among([row.id])
        claimed, joined = self.layout.joined(where)
        try:
            found = await session.named(f"{claimed} select * from {joined} limit 2", values)
        except Exception as error:
            if (why := str(error) if isinstance(error, UnknownRefusal) else self.layout.blame(error)) is None:
                raise
            raise _obstructed(row.id, row.key if self._ordered else None, why) from error
        if len(found) == 1:
            row.fault = None
            _take_body(self.layout, row, found[0])
        else:
            row.body = b""
            row.fault = f"query= returns {'several rows' if found else 'no row'} for it"

    def _update(self, changes: Mapping[str, object]) -> tuple[str, list[object]]:
        """Return an update of those roles that the table has, or empty text."""
        layout = self.layout
        known = {one.sql: one.fitted(value) for role, value in changes.items() if (one := layout.roles.get(role))}
        sql = f"update {layout.by_id} set {', '.join([f'{column} = ?' for column in known])}"
        return sql if known else "", list(known.values())

    def _marks(self, state: str, now: int) -> dict[str, object]:
        """Return the values by role that mark a row as ``done`` or ``dead``."""
        column = self.layout.roles.get(state)
        status = self.layout.table.statuses.get(state)
        marks = {} if column is None else {state: column.mark(now)}
        return marks if status is None else {**marks, "status": status}

    def _finishing(self, attempt: int, now: int) -> tuple[str, list[object]]:
        """Return the statement that finishes rows, without its condition, and its values."""
        if self.layout.table.deletes:
            return self.layout.delete, []
        return self._update({"attempts": attempt, **self.layout.unleased, **self._marks("done", now)})

    async def _pending(self, session: Session, endings: Sequence[Ending[TableRow]], lock: str = "") -> set[RowId]:
        """Return the ids of those rows that a claim would take if they were free."""
        parts = self._unfenced([one.row for one in endings])
        layout = self.layout
        where = [(f"{one} and {layout.wanted}", [*ids, *layout.values]) for one, ids in parts]
        return await self._ids(session, where, lock)

    async def _write_apart(self, session: Session, endings: Sequence[Ending[TableRow]]) -> Collection[RowId]:
        """Without a fence, only the filter tells whether the service's statement has ended a row."""
        table = self.layout.table
        if (table.on_done or table.on_dead) and (unfenced := [one for one in endings if not one.row.fences]):
            pending = await self._following(session, partial(self._pending, session, unfenced, self._dialect.lock))
            endings = [one for one in endings if one.row.fences or one.row.id in pending]
        return await self.write_in(session, endings)

    async def _finish(self, rows: Sequence[TableRow]) -> int:
        if self.layout.table.on_done is None:
            return await super()._finish(rows)
        return len(await self._write([Ending(row, DONE, 0.0, ACK) for row in rows], None))

    async def finish_in(self, session: Session, rows: Sequence[TableRow]) -> int:
        """See `SqlRows.finish_in`."""
        return await self._following(session, partial(self._finish_in, session, rows))

    async def _finish_in(self, session: Session, rows: Sequence[TableRow]) -> int:
        table = self.layout.table
        if table.on_done is not None:
            return len(await self.write_in(session, [Ending(row, DONE, 0.0, ACK) for row in rows]))
        count = 0
        now = 0 if table.done is None else await session.now()
        counts = table.attempts is not None and not table.deletes
        for attempt in {row.attempt for row in rows} if counts else (0,):
            sql, values = self._finishing(attempt, now)
            for where, more in self._fenced([row for row in rows if row.attempt == attempt] if counts else rows):
                count += await session.run(f"{sql} where {where}", values + more)
        if count < len(rows) and await self._ids(session, list(self._fenced(rows))):  # a trigger has skipped them
            raise StillPending(PENDING)
        return count

    async def _end(self, session: Session, kind: int, endings: Sequence[Ending[TableRow]]) -> None:
        layout = self.layout
        now = await session.now()
        table = layout.table
        copies = kind == DEAD and layout.table.copies
        own = {DONE: table.on_done, DEAD: table.on_dead, RETRY: table.on_retry, DEFER: table.on_retry}.get(kind)
        alike: dict[tuple[str, tuple[object, ...]], list[RowId]] = {}
        for one in endings:
            if copies:
                await self._copy(session, one)
            sql, values = self._finishing(one.row.attempt, now) if copies or kind == DONE else self._changes(one, now)
            alike.setdefault((sql, tuple(values)), []).append(one.row.id)
        for (sql, same), ids in alike.items():  # first, so that the service's statement has the last word
            if sql:
                await self._change(session, sql, same, ids)
        for one in endings:
            if own is not None:
                await self._run_own(session, own, one)
        if kind in (DONE, DEAD) and await self._pending(session, endings):
            raise StillPending(PENDING)

    def _changes(self, one: Ending[TableRow], now: int) -> tuple[str, list[object]]:
        roles = self.layout.roles
        changes = {"attempts": attempts_after(one), **self.layout.unleased}
        if one.kind == BACK and one.row.recovered:  # see `recoveries`
            changes["leased_until"] = roles["leased_until"].stored(now - SECOND)
        if one.kind == DEAD:
            changes |= {"error": _reason(one), **self._marks("dead", now)}
        elif one.after and "due" in roles:
            changes["due"] = roles["due"].after(now, one.after * SECOND)
        return self._update(changes)

    async def _run_own(self, session: Session, sql: str, one: Ending[TableRow]) -> None:
        """Run a statement of the service. If its column cannot store the characters of the error, replace them."""
        reason = _reason(one)
        if not reason.isascii() and self._dialect.lock:  # SQLite stores any text
            for text in dict.fromkeys([reason, _BEYOND_PLANE.sub("\ufffd", reason)]):
                await session.run("savepoint streamfw_own")
                try:
                    await session.run(*self._own_statement(sql, one, text))
                    return
                except Exception as error:
                    if self.layout.blame(error) is None:
                        raise
                await session.run("rollback to savepoint streamfw_own")
            reason = reason.encode("ascii", "replace").decode()
        await session.run(*self._own_statement(sql, one, reason))

    def _own_statement(self, sql: str, one: Ending[TableRow], error: str) -> tuple[str, list[object]]:
        ids = dict(zip(self.layout.table.ids, self.layout.parts(one.row.id), strict=True))
        known = {"id": one.row.id, "attempt": one.row.attempt, "delay": one.after, "error": error, **ids}
        known = {self._dialect.verbatim(name): value for name, value in known.items()}
        values: list[object] = []

        def slot(name: str) -> str:
            values.append(known[name])
            return "?"

        return filled(self._dialect.verbatim(sql).strip().rstrip(";"), slot), values

    def failure(self, error: BrokerError) -> Failure | None:
        """See `Table.failure`. The service's SQL and its triggers can raise any error for one row."""
        refused = isinstance(error, StillPending | UnknownRefusal) or self.layout.blame(error)
        return "refused" if refused else super().failure(error)

    async def _copy(self, session: Session, one: Ending[TableRow]) -> None:
        """Publish a dead letter with the whole row in a header."""
        row = one.row
        layout = self.layout
        where, values = layout.among([row.id])
        (whole,) = await session.named(f"select * from {layout.sql} where {where}", values)
        told = letter_headers(row, one.outcome, self._subscription.group, self._subscription.dead_letter)
        letter = Outgoing(
            name=self._subscription.dead_letter or "",
            body=row.body or b"",
            message_id=_storable(row.message_id),
            key=row.key and _storable(row.key),
            headers=told.merged({ROW: _copied(whole), ROW_OF: row.name.encode()}),
            stored=True,
        )
        for error in filter(None, await self._queues.store(session, [letter])):
            raise BrokerRefused(f"a dead letter cannot be stored: {error}") from error

    async def next_due(self, since: float) -> float | None:
        """See `Rows.next_due`."""
        if (due := self.layout.roles.get("due")) is None:
            return None
        now = await self._database.read(lambda session: session.now())
        claimed = now - int((time.monotonic() - since) * SECOND)
        return await self._until_first(
            f"{self.layout.wanted} and {due.compared('>')}", [*self.layout.values, due.stored(claimed)], claimed
        )


def _obstructed(row_id: RowId, key: str | None, why: str) -> Obstructed:
    error = Obstructed(why)
    error.rows = [Obstacle(row_id, key, why)]
    return error


def _reason(one: Ending[TableRow]) -> str:
    return _storable(one.outcome.reason) if isinstance(one.outcome, DeadLetter) else ""


def _storable(text: str) -> str:
    return text.encode("utf-8", "replace").decode().replace("\0", "?")


def _copied(row: Mapping[str, object]) -> bytes:
    """Return a row as JSON without any loss. Bytes, and text that is not UTF-8, are ``{"base64": ..}``."""

    def kept(value: object) -> object:
        if isinstance(value, bytes) or (isinstance(value, str) and value.encode("utf-8", "replace").decode() != value):
            return {"base64": as_bytes(value)}
        if isinstance(value, timedelta):  # MySQL's time
            seconds, micro = divmod(abs(value) // timedelta(microseconds=1), SECOND)
            return f"{'-' * (value.days < 0)}{seconds // 3600}:{seconds // 60 % 60:02}:{seconds % 60:02}.{micro:06}"
        return value if isinstance(value, int | float | None) else str(value)

    return msgspec.json.encode({name: kept(value) for name, value in row.items()})


class _Bytes(msgspec.Struct):
    base64: bytes


def row_from_json(raw: bytes) -> dict[str, Hashable]:
    """Return the row in the header of a dead letter. Raises `ValueError`."""
    try:
        row = msgspec.json.decode(raw, type=dict[str, int | float | str | _Bytes | None])
    except msgspec.DecodeError as error:
        raise ValueError(str(error)) from error
    return {name: value.base64 if isinstance(value, _Bytes) else value for name, value in row.items()}
