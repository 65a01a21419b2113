"""Copies the rows that exist already, while the changes go on.

Theory of operation The rows are read in chunks, in the order of the primary key. Before and after each chunk, a message
is written into the log. A row that was changed between the two may be outdated in the chunk, so it is left out, because
its change has its newest state. The others are delivered where the second message is in the log. So each row comes
before its later changes, and no slot has to wait for the copy.

    A transaction is in the log slightly before others can see it. So a chunk may lack a change that came before the
    first message. The chunk's snapshot says which transactions it does not see, and rows that these have changed are
    left out as well.

    The key of the last handled row is stored. After a crash, the copy continues there. This method is known as the
    watermarks of DBLog (Andreakis and Papapanagiotou, 2020).
"""

from __future__ import annotations

import asyncio
import secrets
import struct
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, Protocol

import msgspec

from streamfw.errors import BrokerRefused
from streamfw_postgres.schema.identifiers import placed, quoted
from streamfw_postgres.schema.table_copies import FINISHED_SQL, START_SQL
from streamfw_postgres.sessions.dedicated import DedicatedConnection

from .change import COPY_PREFIX, Wal
from .pgoutput import ChangedRow, Column, LogicalMessage, Relation
from .rows import key_of
from .setup import SlotPlan

__all__ = ["Copier"]

_CHUNK: Final = 1000
_RECENT: Final = 100_000  # changes that are remembered while a table is copied
_XIDS: Final = 2**32
_MARK: Final = "select pg_logical_emit_message(true, $1, $2::text)"
_AGAIN: Final = 5.0  # seconds between two looks for a copy that was requested
# $1 schema, $2 table. The columns, with the type's name for a cast, the place in the primary key, and whether the log
# identifies rows by it.
_COLUMNS: Final = """
select c.oid, a.attname::text, a.atttypid, format_type(a.atttypid, a.atttypmod),
  array_position(i.indkey::int[], a.attnum::int), a.attnum = any(coalesce(r.indkey, i.indkey)), a.atttypmod
from pg_class c join pg_namespace n on n.oid = c.relnamespace
join pg_attribute a on a.attrelid = c.oid and a.attnum > 0 and not a.attisdropped and a.attgenerated = ''
left join pg_index i on i.indrelid = c.oid and i.indisprimary
left join pg_index r on r.indrelid = c.oid and r.indisreplident and c.relreplident = 'i'
where n.nspname = $1 and c.relname = $2 order by a.attnum"""
# $1 publication, $2 schema, $3 table. Its columns and the condition for rows. Null on servers that have neither.
_PUBLISHED: Final = """
select to_jsonb(p) ->> 'rowfilter', array(select jsonb_array_elements_text(to_jsonb(p) -> 'attnames'))
from pg_publication_tables p where pubname = $1 and schemaname = $2 and tablename = $3"""


class _Chunk(msgspec.Struct):
    """Rows that were read. `token`: in the messages around it. `changed`: the keys that have changed since the first
    one. `unseen`: whether its snapshot does not see a transaction."""

    token: str
    delivered: asyncio.Future[None]
    rows: Sequence[ChangedRow] = ()
    changed: set[str | None] | None = None
    unseen: Callable[[int], bool] = lambda xid: False


class _Reader(Protocol):
    """See `LogReader`."""

    async def learn(self, relation: Relation) -> None:
        """Find out how to read the columns of a table."""

    def put_copies(self, rows: Sequence[ChangedRow], started: str) -> None:
        """Share out copied rows."""

    losses: int
    """How often all changes were lost."""

    async def copies_settled(self, losses: int) -> None:
        """Wait until everything that is shared out now is settled."""


class Copier:
    """Copies the tables of one slot. `ready`: checks the table that says how far the copies are."""

    def __init__(
        self,
        reader: _Reader,
        role: DedicatedConnection,
        schema: str,
        plan: SlotPlan,
        ready: Callable[[], Awaitable[None]],
    ) -> None:
        self._reader, self._role, self._schema, self._plan, self._ready = reader, role, schema, plan, ready
        self._chunk: _Chunk | None = None
        self._started = ""
        self._place: tuple[str, str] | None = None  # the table that is copied now
        self._recent: deque[tuple[int, str | None]] = deque(maxlen=_RECENT)  # its changes: transaction, and key

    async def run(self, sources: Sequence[Wal]) -> None:
        """Copy the tables of these sources that are not copied yet, and later those that are requested again."""
        if not sources:
            return
        await self._ready()
        while True:
            for source in sources:
                await self._copy(source)
            await asyncio.sleep(_AGAIN)

    async def _copy(self, source: Wal) -> None:
        started, after, finished = await self._role.row(placed(START_SQL, self._schema), self._plan.slot, source.table)
        if finished:
            return
        self._started = started.strftime("%Y%m%d%H%M%S%f")
        table = await self._described(source)
        self._place = source.place
        try:
            while not finished:
                last = await self._copy_chunk(table, after)
                finished, after = last is None, last or after
                await self._role.fetch(
                    placed(FINISHED_SQL, self._schema), self._plan.slot, source.table, after, finished
                )
        finally:
            self._place = self._chunk = None
            self._recent.clear()

    async def _described(self, source: Wal) -> _Table:
        rows = await self._role.fetch(_COLUMNS, *source.place)
        key = sorted([row for row in rows if row[4] is not None], key=lambda row: int(row[4]))
        if not key:
            raise BrokerRefused(f"Postgres: table {source.table!r} has no primary key, which Wal(snapshot=True) needs")
        condition, names = await self._role.row(_PUBLISHED, self._plan.publication, *source.place)
        columns = tuple(Column(row[1], row[2], row[5], row[6]) for row in rows if not names or row[1] in names)
        relation = Relation(rows[0][0], *source.place, "d", columns)
        await self._reader.learn(relation)
        return _Table(relation, tuple((row[1], row[3]) for row in key), condition)

    async def _copy_chunk(self, table: _Table, after: Sequence[str] | None) -> list[str] | None:
        """Copy one chunk, and wait until it is handled. Return the key of its last row, or None if there are no
        more."""
        losses = self._reader.losses
        self._chunk = chunk = _Chunk(secrets.token_hex(8), asyncio.get_running_loop().create_future())
        await self._role.fetch(_MARK, COPY_PREFIX, f"{chunk.token} begin")
        rows = await self._role.fetch(table.sql(after is not None), *(after or ()))
        chunk.rows = [table.row(row[len(table.key) : -1]) for row in rows]
        if rows:
            chunk.unseen = _unseen(rows[0][-1])
        await self._role.fetch(_MARK, COPY_PREFIX, f"{chunk.token} end")
        await chunk.delivered
        await self._reader.copies_settled(losses)
        return list(rows[-1][: len(table.key)]) if len(rows) == _CHUNK else None

    # -- what the log says meanwhile

    @property
    def reads(self) -> bool:
        """Whether changes matter now."""
        return self._place is not None

    def changed(self, row: ChangedRow) -> None:
        """Note a change. Its row may be outdated in the current chunk, or in the next one."""
        if (row.relation.schema, row.relation.table) != self._place:
            return
        chunk = self._chunk
        if row.operation == "truncate" and chunk is not None:
            chunk.rows = []
        for image in row.images():
            if image is not None:
                key = key_of(row, image)
                self._recent.append((row.transaction.xid, key))
                if chunk is not None and chunk.changed is not None:
                    chunk.changed.add(key)

    def marked(self, message: LogicalMessage) -> None:
        """Note a message around a chunk, and deliver the chunk at its end."""
        chunk = self._chunk
        if message.prefix != COPY_PREFIX or chunk is None:
            return
        token, _, what = message.content.decode().partition(" ")
        if token != chunk.token:
            return
        if what == "begin":
            chunk.changed = set()
            return
        self._chunk = None
        changed = (chunk.changed or set()) | {key for xid, key in self._recent if chunk.unseen(xid)}
        for number, row in enumerate(chunk.rows):
            row.transaction, row.number = message.transaction, number
        self._reader.put_copies([row for row in chunk.rows if key_of(row) not in changed], self._started)
        if not chunk.delivered.done():
            chunk.delivered.set_result(None)


class _Table(msgspec.Struct):
    """A table to copy, with the names and types of its primary key, and the publication's condition for rows."""

    relation: Relation
    key: tuple[tuple[str, str], ...]
    condition: str | None

    def sql(self, continues: bool) -> str:
        """Return the statement for a chunk: the key as text, then all columns as the log has them."""
        names = ", ".join(quoted(name) for name, _ in self.key)
        texts = ", ".join(
            f"case when {quoted(one)} is not null then format('%s', {quoted(one)}) end"
            for one in [*(name for name, _ in self.key), *(column.name for column in self.relation.columns)]
        )
        values = ", ".join(f"${place}::text::{kind}" for place, (_, kind) in enumerate(self.key, 1))
        conditions = [f"({names}) > ({values})"] if continues else []
        if self.condition is not None:
            conditions.append(f"({self.condition})")
        where = f" where {' and '.join(conditions)}" if conditions else ""
        table = f"{quoted(self.relation.schema)}.{quoted(self.relation.table)}"
        snapshot = "(select pg_current_snapshot()::text)"
        return f"select {texts}, {snapshot} from {table}{where} order by {names} limit {_CHUNK}"

    def row(self, texts: Sequence[Any]) -> ChangedRow:
        """Return a row in the form of an insert."""
        parts = [b"I", struct.pack("!I", self.relation.oid), b"N", struct.pack("!h", len(texts))]
        for text in texts:
            if text is None:
                parts.append(b"n")
            else:
                value = text.encode()
                parts += (b"t", struct.pack("!i", len(value)), value)
        return ChangedRow("snapshot", self.relation, _NOWHERE, 0, b"".join(parts))


def _unseen(snapshot: str) -> Callable[[int], bool]:
    """Return whether a snapshot does not see a transaction. `snapshot` is ``xmin:xmax:xip,..``, and the log has only
    the last 32 bits of their numbers."""
    _, end, running = snapshot.split(":")
    known = {int(xid) % _XIDS for xid in running.split(",") if xid}
    return lambda xid: xid in known or 0 <= (xid - int(end)) % _XIDS < _XIDS // 2


_NOWHERE: Any = None  # until the chunk is delivered
