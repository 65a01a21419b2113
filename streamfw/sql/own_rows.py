"""The statements for a table of the service."""

from __future__ import annotations

import time
from collections.abc import Hashable, Mapping, Sequence
from functools import cached_property

import msgspec

from streamfw.brokerkit.leases.rows import Claim, RowId
from streamfw.brokerkit.leases.table import BACK, DEAD, DEFER, DONE, RETRY, Ending, letter_headers
from streamfw.errors import BrokerRefused
from streamfw.message import Outgoing
from streamfw.outcome import DeadLetter
from streamfw.tables.letters import ROW, ROW_OF
from streamfw.tables.placeholders import filled
from streamfw.tables.rows import TableRow, attempts_after, recoveries

from .database import SECOND, Record, Session, slots
from .layout import Layout
from .rows import SqlRow, SqlRows, as_bytes

__all__ = ["OwnRows", "due_rows", "messages_of", "row_from_json", "selected"]

_ROLES = ("message_id", "key", "attempts", "created", "headers", "priority", "leased_until")
_MANY = 1000  # waiting rows whose keys a claim does not list


def selected(layout: Layout) -> str:
    """Return the columns for `messages_of`. They have one ``?``, for the largest body."""
    payload = layout.sql_of("payload", "''")
    body = f"case when coalesce(length({payload}), 0) <= ? then coalesce({payload}, '') end"
    whole = [] if "payload" in layout.roles else [column.sql for column in layout.columns.values()]
    return ", ".join([body, *map(layout.sql_of, _ROLES), *whole, layout.id_list])


def _row_json(layout: Layout, row: Mapping[str, object]) -> bytes:
    """Return a row as a JSON object. Raises `UnicodeEncodeError` for text that is not UTF-8."""
    columns = layout.columns
    return msgspec.json.encode({k: columns[k].plain(v) if k in columns else v for k, v in row.items()})


def messages_of(layout: Layout, records: Sequence[Record], name: str, claim: Claim) -> list[TableRow]:
    """Return the deliveries for records of `selected`. Only the roles that the table has cost time."""
    roles, table = layout.roles, layout.table.table
    ids = [record[-1] for record in records] if len(layout.ids) == 1 else list(map(layout.id_of, records))
    rows: list[TableRow] = [
        SqlRow(
            name=name, body=body if (body := record[0]) is None or type(body) is bytes else as_bytes(body),
            message_id=f"{table}:{row_id if type(row_id) is int else ','.join(map(_text, layout.parts(row_id)))}",
            may_ask=False, local_id=True, id=row_id, claim=claim,
        )
        for record, row_id in zip(records, ids, strict=True)
    ]  # fmt: skip
    if not roles.keys().isdisjoint(_ROLES[:-1]):
        for row, record in zip(rows, records, strict=True):
            _take_roles(layout, row, record)
    for row, record in () if "payload" in roles else zip(rows, records, strict=True):
        _take_body(layout, row, dict(zip(layout.columns, record[1 + len(_ROLES) :], strict=False)))
    return rows


def _take_roles(layout: Layout, row: TableRow, record: Record) -> None:
    message_id, key, attempts, created, headers, priority = record[1:7]
    if message_id not in (None, ""):
        row.message_id, row.local_id = _text(message_id), False
    if key is not None:
        row.key = _text(key)
    if isinstance(attempts, int):
        row.attempt = attempts + 1
    if created is not None:
        row.timestamp = (layout.roles["created"].time(created) or 0) / SECOND
    if headers:
        row.raw_headers, row.may_ask = as_bytes(headers), True
    if isinstance(priority, int):
        row.priority = priority


def _take_body(layout: Layout, row: TableRow, values: Mapping[str, object]) -> None:
    try:
        row.body = _row_json(layout, values) if layout.table.payload is None else as_bytes(values[layout.table.payload])
    except UnicodeEncodeError:
        row.body, row.fault = b"", "its row has text that is not UTF-8"
    except KeyError:
        raise BrokerRefused(f"{layout.table!r}: query= returns no column {layout.table.payload!r}") from None


def _text(value: object) -> str:
    return value.hex() if isinstance(value, bytes) else str(value)


def due_rows(layout: Layout, now: int, ordered: bool, retries_hold_key: bool = True) -> tuple[str, list[object]]:
    """Return the condition that a row does not wait for its time, nor if `ordered` for an earlier one of its key."""
    due, values = layout.passed("due", now)
    if not ordered or not values:
        return due, values
    key, outer = layout.sql_of("key"), ", ".join([f"{layout.sql}.{column}" for column in layout.sequence])
    earlier = f"{key} = {layout.sql}.{key} and ({', '.join(layout.sequence)}) < ({outer})"
    if (exact := layout.roles["key"].exact) != key:
        earlier += f" and {exact} = {exact.replace(key, f'{layout.sql}.{key}', 1)}"
    if not retries_hold_key and "attempts" in layout.roles:
        earlier += f" and coalesce({layout.sql_of('attempts')}, 0) = 0"
    waits = f"select 1 from {layout.sql} earlier where {earlier} and {layout.mine} and not {due}"
    return f"{due} and not exists ({waits})", [*values, *layout.values, *values]


class OwnRows(SqlRows):
    """See `SqlRows`."""

    @cached_property
    def _selected(self) -> str:  # type: ignore[override]
        return selected(self.layout)

    async def _ready(self, session: Session, now: int) -> tuple[str, list[object]]:
        """To check one row for earlier ones, MySQL reads all rows of its key. So there, only keys with a waiting row
        are checked, and none that the claim passes over anyway."""
        layout = self.layout
        checked, values = due_rows(layout, now, self._ordered, self._subscription.retries_hold_key)
        if not (self._ordered and values and self._dialect.lock):
            return checked, values
        (due, times), key = layout.passed("due", now), layout.roles["key"]
        sql = f"select {key.sql} from {layout.sql} where {layout.mine} and {key.sql} is not null and not {due} limit ?"
        waiting = [one[0] for one in await session.rows(sql, [*layout.values, *times, _MANY])]
        if len(waiting) < _MANY:
            if not (keys := set(waiting).difference(self.passed)):
                return due, times
            unchecked, more = self._dialect.not_among(key.exact, keys)
        elif self.passed:
            unchecked, more = f"{key.exact} in ({slots(self.passed)})", list(self.passed)
        else:
            return checked, values
        return f"{due} and case when {unchecked} then 1 else {checked} end", [*times, *more, *values]

    async def _rows_of(self, session: Session, records: Sequence[Record], claim: Claim) -> list[TableRow]:
        layout, subscription = self.layout, self._subscription
        rows = messages_of(layout, records, subscription.name, claim)
        until = len(_ROLES)
        for place in [place for place, record in enumerate(records) if record[until] is not None]:  # it has expired
            rows[place].recovered = recoveries(rows[place].attempt, subscription.attempts)
        for row in rows if self._ordered else ():
            row.lane = row.key
        if layout.table.query is not None:
            for row in rows:
                await self._join(session, row, layout.table.query)
        return rows

    async def _join(self, session: Session, row: TableRow, query: str) -> None:
        where, values = self.layout.among([row.id])
        sql = f"with claimed as (select * from {self.layout.sql} where {where}) "
        found = await session.named(f"{sql}select * from (\n{self._dialect.verbatim(query)}\n) joined limit 2", values)
        if len(found) == 1:
            row.fault = None
            _take_body(self.layout, row, found[0])
        else:
            row.body, row.fault = b"", f"query= returns {'several rows' if found else 'no row'} for it"

    def _freed(self, until: int | None = None) -> dict[str, object]:
        lease = self.layout.roles.get("leased_until")
        return {"leased_until": None if lease is None or until is None else lease.stored(until), "token": None}

    def _update(self, changes: Mapping[str, object]) -> tuple[str, list[object]]:
        """Return an update of those roles that the table has, or empty text."""
        layout = self.layout
        known = {one.sql: one.fitted(value) for role, value in changes.items() if (one := layout.roles.get(role))}
        sql = f"update {layout.by_id} set {', '.join([f'{column} = ?' for column in known])}"
        return sql if known else "", list(known.values())

    async def _finishing(self, session: Session) -> tuple[str, list[object]]:
        if (done := self.layout.roles.get("done")) is not None:
            return self._update({"done": done.mark(await session.now()), **self._freed()})
        return self._update(self._freed()) if self.layout.table.on_done else await super()._finishing(session)

    async def _end(self, session: Session, kind: int, endings: Sequence[Ending[TableRow]]) -> None:
        table, now = self.layout.table, await session.now()
        copies = kind == DEAD and table.dead is None and table.on_dead is None
        own = {DONE: table.on_done, DEAD: table.on_dead, RETRY: table.on_retry, DEFER: table.on_retry}.get(kind)
        if own is None and not copies and kind != DONE:
            return await self._change_alike(session, endings, now)
        for one in endings:
            if copies:
                await self._copy(session, one)
            sql, values = await self._finishing(session) if copies or kind == DONE else self._changes(one, now)
            removes = sql.startswith("delete")
            if sql and not removes:  # first, so that the service's statement has the last word
                await self._change(session, sql, values, [one.row.id])
            if own is not None:
                await session.run(*self._own_statement(own, one))
            if removes:
                await self._change(session, sql, values, [one.row.id])

    async def _change_alike(self, session: Session, endings: Sequence[Ending[TableRow]], now: int) -> None:
        alike: dict[tuple[str, tuple[object, ...]], list[RowId]] = {}
        for one in endings:
            sql, values = self._changes(one, now)
            alike.setdefault((sql, tuple(values)), []).append(one.row.id)
        for (sql, same), ids in alike.items():
            if sql:
                await self._change(session, sql, same, ids)

    def _changes(self, one: Ending[TableRow], now: int) -> tuple[str, list[object]]:
        roles = self.layout.roles
        suspect = one.kind == BACK and one.row.recovered  # see `recoveries`
        changes = {"attempts": attempts_after(one), **self._freed(now - SECOND if suspect else None)}
        if one.kind == DEAD:
            changes |= {"error": _reason(one), "dead": roles["dead"].mark(now) if "dead" in roles else None}
        elif one.after and "due" in roles:
            changes["due"] = roles["due"].stored(now + int(one.after * SECOND) + roles["due"].step)
        return self._update(changes)

    def _own_statement(self, sql: str, one: Ending[TableRow]) -> tuple[str, list[object]]:
        ids = dict(zip(self.layout.table.ids, self.layout.parts(one.row.id), strict=True))
        known = {"id": one.row.id, "attempt": one.row.attempt, "delay": one.after, "error": _reason(one), **ids}
        values: list[object] = []

        def slot(name: str) -> str:
            values.append(known[name])
            return "?"

        return filled(self._dialect.verbatim(sql), slot), values

    async def _copy(self, session: Session, one: Ending[TableRow]) -> None:
        """Publish a dead letter with the whole row in a header."""
        row, layout = one.row, self.layout
        where, values = layout.among([row.id])
        (whole,) = await session.named(f"select * from {layout.sql} where {where}", values)
        told = letter_headers(row, one.outcome, self._subscription.group)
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


def _reason(one: Ending[TableRow]) -> str:
    return _storable(one.outcome.reason) if isinstance(one.outcome, DeadLetter) else ""


def _storable(text: str) -> str:
    return text.encode("utf-8", "replace").decode().replace("\0", "?")


def _copied(row: Mapping[str, object]) -> bytes:
    """Return a row as JSON without any loss. Bytes, and text that is not UTF-8, are ``{"base64": ..}``."""

    def kept(value: object) -> object:
        if isinstance(value, bytes) or (isinstance(value, str) and value.encode("utf-8", "replace").decode() != value):
            return {"base64": as_bytes(value)}
        return value if isinstance(value, int | float | None) else str(value)

    return msgspec.json.encode({name: kept(value) for name, value in row.items()})


def row_from_json(raw: bytes) -> dict[str, Hashable]:
    """Return the row in the header of a dead letter. Raises `BrokerRefused`."""
    try:
        row = msgspec.json.decode(raw, type=dict[str, int | float | str | dict[str, bytes] | None])
        return {name: value["base64"] if isinstance(value, dict) else value for name, value in row.items()}
    except (msgspec.DecodeError, KeyError, UnicodeDecodeError):
        raise BrokerRefused("the header with their row is damaged") from None
