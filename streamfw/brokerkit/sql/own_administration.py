"""Status, waiting rows and dead rows of a service's tables. The async functions are work; see `database`."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping, Sequence
from functools import partial
from logging import Logger

from streamfw.brokerkit import header_column
from streamfw.brokerkit.leases.rows import Claim, RowId
from streamfw.brokerkit.own_tables.commands import as_letter, refuse_hidden, restore_row, statuses
from streamfw.brokerkit.own_tables.filling import CLEARED
from streamfw.brokerkit.own_tables.options import QueueTable
from streamfw.brokerkit.own_tables.routes import Reader, TableRoutes
from streamfw.brokerkit.own_tables.rows import TableRow
from streamfw.contracts.administration import DeadLetters, QueueStatus
from streamfw.message import Headers, Message

from .database import SECOND, Database, Session, chunks
from .inserts import Inserts, insert_row
from .own_layout import OwnLayout
from .own_rows import due_rows, messages_of, row_from_json, selected
from .queues import Queues

_ANY_SIZE = 2**31 - 1
_FIRST = 1000  # rows that are read for an age


async def _count(session: Session, layout: OwnLayout, where: str, values: Sequence[object]) -> int:
    ((count,),) = await session.rows(f"select count(*) from {layout.sql} where {where}", [*layout.values, *values])
    return int(count)


async def _age(
    session: Session, layout: OwnLayout, where: str, values: Sequence[object], roles: Sequence[str]
) -> float | None:
    """Return the greatest age of some rows. A row's age counts from the latest of its times in `roles`. None: a row has
    no time.

    The columns may have different types, so they are compared here, for the first rows by each of them.
    """
    columns = [layout.roles[role] for role in roles if role in layout.roles and not layout.roles[role].facts.is_flag]
    selected = ", ".join([column.sql for column in columns]) or "null"
    first = await session.now()
    now = first
    for place in range(len(columns) or 1):
        order = ", ".join([column.ordered for column in columns[place:] + columns[:place]]) or "1"
        sql = f"select {selected} from {layout.sql} where {where} order by {order} limit {_FIRST}"
        for row in await session.rows(sql, [*layout.values, *values]):
            since = max([column.time(value) or 0 for column, value in zip(columns, row, strict=False)], default=0)
            if since <= 0:  # a due time of 0 means "at once", and not 1970
                return None
            first = min(first, since)
    return (now - first) / SECOND


async def _status(session: Session, inserts: Inserts, reader: Reader) -> list[QueueStatus]:
    layout = await inserts.read_layout(session, reader.table)
    now = await session.now()
    free, until = layout.passed("leased_until", now)
    due, times = due_rows(layout, now, reader.ordered)
    total = await _count(session, layout, layout.wanted, [])
    unleased = await _count(session, layout, f"{layout.wanted} and {free}", until)
    ready = f"{layout.wanted} and {free} and {due}", [*until, *times]
    waiting = await _count(session, layout, *ready)
    oldest = await _age(session, layout, *ready, ["created", "due", "leased_until"]) if waiting else 0.0
    delayed = max(0, unleased - waiting)
    in_work = max(0, total - unleased) if layout.table.form == "lease" else None
    found = [
        QueueStatus(
            name=reader.name, group=reader.group, waiting=waiting, delayed=delayed, in_work=in_work, oldest=oldest
        )
    ]
    if reader.table.marks_dead and reader.dead_letter:
        count = await _count(session, layout, layout.dead, [])
        oldest = await _age(session, layout, layout.dead, [], ["created", "dead"]) if count else 0.0
        found.append(QueueStatus(name=reader.dead_letter, group="", waiting=count, delayed=0, in_work=0, oldest=oldest))
    return found


async def read_tables(session: Session, inserts: Inserts, readers: Sequence[Reader], log: Logger) -> list[QueueStatus]:
    """See `statuses`."""

    async def names(table: QueueTable) -> list[str]:
        layout = await inserts.read_layout(session, table)
        found = await session.rows(f"select distinct {layout.roles['queue'].exact} from {layout.sql} order by 1")
        return [str(row[0]) for row in found if row[0]]

    return await statuses(inserts.routes, readers, partial(_status, session, inserts), names, log)


async def _rows(
    session: Session, layout: OwnLayout, name: str, rest: str, values: Sequence[object], inline: int = _ANY_SIZE
) -> list[tuple[TableRow, object]]:
    """Return rows as messages, each with its error. `rest` follows ``where``."""
    sql = f"select {layout.sql_of('error')}, {selected(layout)} from {layout.sql} where {rest}"
    records = await session.rows(sql, [inline, *layout.values, *values])
    rows = messages_of(layout, [record[1:] for record in records], name, Claim(0, 0.0))
    for row in rows:
        row.attempt -= 1
        if not isinstance(row.raw_headers, Headers):
            row.raw_headers = header_column.readable(row.raw_headers)
    return [(row, record[0]) for row, record in zip(rows, records, strict=True)]


async def read_rows(session: Session, inserts: Inserts, reader: Reader, limit: int) -> list[Message]:
    """Return the first rows that are not leased, the delayed ones last."""
    layout = await inserts.read_layout(session, reader.table)
    now = await session.now()
    free, until = layout.passed("leased_until", now)
    due, times = due_rows(layout, now, reader.ordered)
    found: list[Message] = []
    for when in (due, f"not ({due})"):
        rest = f"{layout.wanted} and {free} and {when} order by {layout.order_for(reader.ordered)} limit ?"
        found += [
            row for row, _ in await _rows(session, layout, reader.name, rest, [*until, *times, limit - len(found)])
        ]
    return found


def _without_deadline(headers: object) -> object:
    if isinstance(headers, bytes):
        return headers.replace(CLEARED[0].encode(), CLEARED[1].encode())
    return headers.replace(*CLEARED) if isinstance(headers, str) else headers


async def _reset(session: Session, layout: OwnLayout, ids: Sequence[RowId]) -> int:
    """Make ended rows new again, and return their number."""
    fresh = layout.fresh(await session.now())
    among, parts = layout.among(ids)
    if (headers := layout.roles.get("headers")) is not None:
        sql = f"select {headers.sql}, {layout.id_list} from {layout.by_id} where {among} and instr({headers.sql}, ?)"
        for record in await session.rows(sql, [*parts, CLEARED[0]]):
            one, values = layout.among([layout.id_of(record)])
            sql = f"update {layout.by_id} set {headers.sql} = ? where {one} and not ({layout.unfinished})"
            await session.run(sql, [_without_deadline(record[0]), *values])
    changes = ", ".join([f"{layout.columns[name].sql} = ?" for name in fresh])
    sql = f"update {layout.by_id} set {changes} where {among} and not ({layout.unfinished})"
    return await session.run(sql, [*fresh.values(), *parts])


class _CopiedRow:
    """See `CopiedRow`."""

    def __init__(self, session: Session, layout: OwnLayout, fields: Mapping[str, RowId]) -> None:
        self._session = session
        self._layout = layout
        self.facts = layout.facts
        self.fields = fields

    async def reset(self) -> bool:
        row_id = self._layout.id_of([self.fields.get(column) for column in self._layout.table.ids])
        return bool(await _reset(self._session, self._layout, [row_id]))

    async def insert(self, columns: Sequence[str]) -> str | None:
        kept: dict[str, object] = {name: self.fields[name] for name in columns}
        if (headers := self._layout.table.headers) in kept:
            kept[headers] = _without_deadline(kept[headers])
        return await insert_row(self._session, self._layout, kept | self._layout.fresh(await self._session.now()))


async def restore(session: Session, inserts: Inserts | None, name: str, raw: bytes) -> str | None:
    """See `restore_row`."""

    async def read(table: QueueTable) -> _CopiedRow:
        assert inserts is not None
        return _CopiedRow(session, await inserts.layout(session, table, fresh=1.0), row_from_json(raw))

    return await restore_row(TableRoutes() if inserts is None else inserts.routes, name, read)


class DeadRows(DeadLetters):
    """The rows that are marked in the column `dead`. Each call is one transaction."""

    def __init__(self, database: Database, queues: Queues, inserts: Inserts, reader: Reader) -> None:
        self._database = database
        self._queues = queues
        self._inserts = inserts
        self._reader = reader

    async def list(self, limit: int = 100) -> Sequence[Message]:
        """See `DeadLetters.list`."""
        reader = self._reader

        async def work(session: Session) -> Sequence[Message]:
            layout = await self._inserts.read_layout(session, reader.table)
            rest = f"{layout.dead} order by {layout.sql_of('dead')}, {layout.id_list} limit ?"
            found = await _rows(session, layout, reader.dead_letter or "", rest, [limit])
            return [as_letter(row, str(error or ""), reader) for row, error in found]

        return await self._database.read(work)

    async def _with_ids(self, message_ids: Sequence[str]) -> Sequence[Message]:
        return [letter async for page in self._pages(message_ids) for letter in page]

    async def _pages(self, message_ids: Sequence[str] | None = None) -> AsyncGenerator[Sequence[Message], None]:
        layout, ids = await self._database.read(partial(self._chosen, message_ids=message_ids))
        for some in chunks(ids, 200):
            yield await self._database.read(partial(self._read, layout=layout, ids=some))

    async def _read(self, session: Session, layout: OwnLayout, ids: Sequence[RowId]) -> Sequence[Message]:
        among, values = layout.among(ids)
        rest = f"{layout.dead} and {among} order by {layout.sql_of('dead')}, {layout.id_list}"
        found = await _rows(session, layout, self._reader.dead_letter or "", rest, values)
        return [as_letter(row, str(error or ""), self._reader) for row, error in found]

    async def _chosen(self, session: Session, message_ids: Sequence[str] | None) -> tuple[OwnLayout, Sequence[RowId]]:
        layout = await self._inserts.read_layout(session, self._reader.table)
        oldest_first = f"{layout.dead} order by {layout.sql_of('dead')}, {layout.id_list}"
        rows = await _rows(session, layout, "", oldest_first, [], inline=0)
        wanted = None if message_ids is None else set(message_ids)
        return layout, [row.id for row, _ in rows if wanted is None or row.message_id in wanted]

    async def requeue(self, message_ids: Sequence[str] | None = None) -> int:
        """See `DeadLetters.requeue`."""

        async def work(session: Session) -> int:
            layout, ids = await self._chosen(session, message_ids)
            done = 0
            for some in chunks(ids, 200):
                count = await _reset(session, layout, some)
                among, parts = layout.among(some)
                pending = await _count(session, layout, f"{layout.wanted} and {among}", parts)
                refuse_hidden(layout.table, count - pending)
                done += count
            return done

        done = await self._database.write(work)
        self._queues.on_stored([self._reader.name])
        return done

    async def purge(self, message_ids: Sequence[str] | None = None) -> int:
        """See `DeadLetters.purge`. The rows are deleted."""

        async def work(session: Session) -> int:
            layout, ids = await self._chosen(session, message_ids)
            sql = f"{layout.delete} where {layout.dead} and "
            parts = map(layout.among, chunks(ids, 200))
            return sum([await session.run(sql + among, [*layout.values, *values]) for among, values in parts])

        return await self._database.write(work)
