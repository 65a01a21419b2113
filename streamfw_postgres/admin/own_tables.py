"""Status, waiting rows and dead rows of a service's tables."""

from __future__ import annotations

import logging
import math
from collections.abc import AsyncGenerator, Callable, Sequence
from functools import partial

import asyncpg
import msgspec

from streamfw.broker import DeadLetters, QueueStatus
from streamfw.brokerkit.own_tables import QueueTable
from streamfw.brokerkit.own_tables.commands import as_letter, refuse_hidden, statuses
from streamfw.brokerkit.own_tables.routes import Reader, TableRoutes
from streamfw.contracts.administration import LETTERS_PER_PAGE, RetryingMessage
from streamfw.message import Message
from streamfw_postgres.own.catalog import read_shape
from streamfw_postgres.own.checks import check_columns
from streamfw_postgres.own.claims import ClaimSql
from streamfw_postgres.own.sql import NOW, TableSql, all_of, statement_of
from streamfw_postgres.publish.notifications import address_of
from streamfw_postgres.publish.storing import Fetch
from streamfw_postgres.schema.headers import readable
from streamfw_postgres.schema.identifiers import quoted
from streamfw_postgres.sessions.dedicated import DedicatedConnection
from streamfw_postgres.store.scripts import literal

log = logging.getLogger("streamfw.postgres")
_ALL = 2**31 - 1  # as a limit
_DUE_TIMES = ("created", "due", "leased_until")


async def sql_of(fetch: Fetch, table: QueueTable) -> TableSql:
    """Return the parts of statements for a table, without its query. Raises `BrokerRefused` if it does not fit."""
    shape = await read_shape(fetch, table.table)
    check_columns(table, shape)
    return TableSql(msgspec.structs.replace(table, query=None), shape)


async def _sql_on(role: DedicatedConnection, table: QueueTable) -> TableSql:
    return await sql_of(lambda sql, values: role.value(sql, *values), table)


def _dead(sql: TableSql) -> str:
    """Return the condition for dead rows. The service's own statement may have taken them out of the filter."""
    table = sql.table
    where = f"({statement_of(table.where)})" if table.where and not table.on_dead else None
    return all_of(sql.dead, table.queue and f"{sql['queue']} = {literal(table.name)}", where)


def _due(sql: TableSql, ordered: bool) -> str:
    """Return the condition that a row does not wait for its time, nor for that of an earlier row of its key."""
    if sql.table.due is None:
        return "true"
    later = sql.is_later("due")
    if not ordered or sql.table.key is None:
        return f"({later}) is not true"
    names = [f"streamfw_{place}" for place in range(len({sql.table.order, *sql.table.ids} - {None}))]
    waiting = f"select {sql['key']}, {sql.order()} from {sql.name} where {sql.pending} and {later}"
    return (
        f"({later}) is not true and not exists (select from ({waiting}) streamfw_e (streamfw_key, {', '.join(names)}) "
        f"where streamfw_key = {sql['key']} and ({', '.join(names)}) < ({sql.order()}))"
    )


def _age(sql: TableSql, roles: Sequence[str], where: str = "true") -> str:
    """Return the greatest age of some rows. A row's age counts from the latest of its times in `roles`. Null: no row
    has a time. A due time of 0 means "at once", and not 1970."""
    times = [sql.time(one) for one in roles if one in sql.table.roles and not sql.column(one).is_flag]
    if not times:
        return "null::float8"
    since = f"greatest({', '.join(times)})"
    oldest = f"min({since}) filter (where {where} and isfinite({since}) and {since} > '1970-01-02')"
    age = f"date_part('epoch', {NOW} - {oldest})"
    return f"case when count(*) filter (where {where}) = 0 or {age} < 0 then 0 else {age} end"


async def _status(role: DedicatedConnection, reader: Reader) -> list[QueueStatus]:
    sql = await _sql_on(role, reader.table)
    free = sql.free or "true"
    ready = f"{free} and {_due(sql, reader.ordered)}"
    count, waiting, leased, oldest = await role.row(
        f"select count(*), count(*) filter (where streamfw_ready), count(*) filter (where not {free}), "
        f"{_age(sql, _DUE_TIMES, 'streamfw_ready')} from {sql.name}, lateral (select {ready} offset 0) streamfw_s "
        f"(streamfw_ready) where {sql.pending}"
    )
    in_work = leased if reader.table.form == "lease" else None
    numbers = {"waiting": waiting, "delayed": count - waiting - leased, "in_work": in_work, "oldest": oldest}
    found = [QueueStatus(name=reader.name, group=reader.group, **numbers)]
    if reader.table.marks_dead and reader.dead_letter:
        age = _age(sql, ("created", "dead"))
        count, oldest = await role.row(f"select count(*), {age} from {sql.name} where {_dead(sql)}")
        found.append(QueueStatus(name=reader.dead_letter, group="", waiting=count, delayed=0, in_work=0, oldest=oldest))
    return found


async def read_tables(role: DedicatedConnection, routes: TableRoutes, readers: Sequence[Reader]) -> list[QueueStatus]:
    """See `statuses`. Locked rows count as waiting."""

    async def names(table: QueueTable) -> list[str]:
        sql = await _sql_on(role, table)
        kept = f"({sql.waiting}) or {sql.dead}" if table.marks_dead else sql.waiting
        found = await role.fetch(f"select distinct {sql['queue']}::text from {sql.name} where {kept} order by 1")
        return [row[0] for row in found if row[0]]

    return await statuses(routes, readers, partial(_status, role), names, log)


async def _messages(
    role: DedicatedConnection, sql: TableSql, name: str, where: str, order: str, limit: int, told: str = ""
) -> list[tuple[Message, str]]:
    """Return rows as messages, each with its error, or with the text that `told` selects."""
    table = sql.table
    columns = {name: column.base for name, column in sql.shape.columns.items()}

    def column(role: str, form: str, otherwise: str = "null") -> str:
        return form.format(sql[role]) if role in table.roles else otherwise

    raw = table.headers and sql.column("headers").base == "bytea"
    values = [
        message_id_of(sql),
        column("key", "{}::text"),
        column("attempts", "coalesce({}, 0)", "0"),
        f"date_part('epoch', {sql.time('created')})" if table.created else "null",
        column("headers", "{}" if raw else "convert_to({}::text, 'UTF8')"),
        told or column("error", "{}::text"),
    ]
    rows = f"(select {sql.alias}.* from {sql.name} where {where} order by {order} limit $1) {sql.alias}"
    select = f"select streamfw_body, {', '.join(values)} from {rows}, {ClaimSql(sql, columns).body()} order by {order}"
    return [
        (
            Message(
                name=name, body=body, message_id=identity, key=key, attempt=attempts,
                timestamp=at if at and math.isfinite(at) else 0.0, raw_headers=readable(headers),
            ),
            error or "",
        )
        for body, identity, key, attempts, at, headers, error in await role.fetch(select, limit)
    ]  # fmt: skip


def message_id_of(sql: TableSql) -> str:
    """Return the id that a handler sees."""
    parts = " || ',' || ".join(f"{column}::text" for column in sql.ids)
    local = f"{literal(sql.shape.name + ':')} || {parts}"
    return f"coalesce(nullif({sql['message_id']}::text, ''), {local})" if sql.table.message_id else local


async def read_rows(role: DedicatedConnection, reader: Reader, limit: int) -> list[Message]:
    """Return the first rows that are not leased, the delayed ones last. Raises `BrokerError`."""
    sql = await _sql_on(role, reader.table)
    due = _due(sql, reader.ordered)
    order = sql.order() if reader.ordered else sql.order("priority", "due")
    found = await _messages(role, sql, reader.name, all_of(sql.pending, sql.free, due), order, limit)
    if reader.table.due and len(found) < limit:
        delayed = all_of(sql.pending, sql.free, f"not ({due})")
        found += await _messages(role, sql, reader.name, delayed, sql.order("due"), limit - len(found))
    return [message for message, _ in found]


def _retried(sql: TableSql) -> str:
    return all_of(sql.pending, f"{sql['attempts']} > 0 and {sql.is_later('due')} and isfinite({sql.time('due')})")


async def read_retried_rows(
    role: DedicatedConnection, reader: Reader, limit: int, hold_keys: bool
) -> list[RetryingMessage]:
    """See `Retrying.retries`. No column has their errors. Raises `BrokerError`."""
    if reader.table.due is None or reader.table.attempts is None:
        return []
    sql = await _sql_on(role, reader.table)
    due = f"extract(epoch from {sql.time('due')})::text"
    return [
        RetryingMessage(
            **{**msgspec.structs.asdict(message), "attempt": message.attempt + 1},
            due=float(seconds),
            holds_key=hold_keys and reader.ordered and message.key is not None,
        )
        for message, seconds in await _messages(role, sql, reader.name, _retried(sql), sql.order("due"), limit, due)
    ]


async def end_row_pauses(role: DedicatedConnection, reader: Reader, message_ids: Sequence[str]) -> int:
    """See `Retrying.retry_now`. Raises `BrokerError`."""
    if reader.table.due is None or reader.table.attempts is None:
        return 0
    sql = await _sql_on(role, reader.table)
    chosen = f"{_retried(sql)} and {message_id_of(sql)} = any($1::text[])"
    now = sql.stored("due")
    return await role.count(f"update {sql.name} set {quoted(reader.table.due)} = {now} where {chosen}", message_ids)


class DeadRows(DeadLetters):
    """The rows that are marked in the column `dead`. Each call is one transaction."""

    def __init__(self, role: DedicatedConnection, available: Callable[[str], None], reader: Reader) -> None:
        self._role = role
        self._available = available
        self._reader = reader

    async def list(self, limit: int = 100) -> Sequence[Message]:
        """See `DeadLetters.list`."""
        sql = await _sql_on(self._role, self._reader.table)
        return await self._read(sql, _dead(sql), limit)

    async def _pages(self) -> AsyncGenerator[Sequence[Message], None]:
        sql = await _sql_on(self._role, self._reader.table)
        texts = ", ".join(f"{column}::text" for column in sql.ids)
        ids = await self._role.fetch(f"select {texts} from {sql.name} where {_dead(sql)} order by {sql.order('dead')}")
        for start in range(0, len(ids), LETTERS_PER_PAGE):
            columns = zip(*ids[start : start + LETTERS_PER_PAGE], strict=True)
            given = sql.given(f"array[{', '.join(map(literal, values))}]" for values in columns)
            among = f"exists (select from {given} where {sql.is_given()})"
            yield await self._read(sql, all_of(_dead(sql), among), _ALL)

    async def _with_ids(self, message_ids: Sequence[str]) -> Sequence[Message]:
        sql = await _sql_on(self._role, self._reader.table)
        among = f"{message_id_of(sql)} in ({', '.join(map(literal, message_ids))})"
        return await self._read(sql, all_of(_dead(sql), among), _ALL)

    async def _read(self, sql: TableSql, where: str, limit: int) -> Sequence[Message]:
        reader = self._reader
        found = await _messages(self._role, sql, reader.dead_letter or "", where, sql.order("dead"), limit)
        return [as_letter(row, error, reader) for row, error in found]

    async def _chosen(self) -> tuple[TableSql, str]:
        sql = await _sql_on(self._role, self._reader.table)
        return sql, f"{_dead(sql)} and ($1::text[] is null or {message_id_of(sql)} = any($1::text[]))"

    async def requeue(self, message_ids: Sequence[str] | None = None) -> int:
        """See `DeadLetters.requeue`. If a row would still not be claimed, all stay dead."""
        sql, chosen = await self._chosen()
        table = self._reader.table
        values = ", ".join(f"{column} = {value}" for column, value in sql.fresh().items())
        reset = (
            f"with streamfw_c as (update {sql.name} set {values} where {chosen} returning {sql.pending} as pending) "
            "select count(*), count(*) filter (where pending is not true) from streamfw_c"
        )

        async def work(connection: asyncpg.Connection) -> int:
            async with connection.transaction():
                ((done, hidden),) = await connection.fetch(reset, message_ids)
                refuse_hidden(table, hidden)
                return int(done)

        done = await self._role.run(work)
        self._available(address_of(table, table.name))
        return done

    async def purge(self, message_ids: Sequence[str] | None = None) -> int:
        """See `DeadLetters.purge`. The rows are deleted."""
        sql, chosen = await self._chosen()
        return await self._role.count(f"delete from {sql.name} where {chosen}", message_ids)
