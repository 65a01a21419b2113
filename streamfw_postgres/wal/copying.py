"""Copies the rows that exist already, while the changes go on.

Theory of operation
    The rows are read in chunks, in the order of the primary key. The transaction that reads a chunk also writes a
    message into the log, and the rows are delivered where that message is. So each row comes before its later changes,
    and no slot has to wait for the copy. The transaction's lock keeps DDL and truncations from coming in between.

    A change before the message may be missing in the chunk. The chunk's snapshot says which transactions it does not
    see. Rows that these have changed are left out, because their change has the newer state. If that change lacks a
    large value, the chunk is read again.

    A transaction is in the log before others can see it, and long before if it waits for a standby. So the copy first
    waits for the table's current writers, whose changes may have passed before it began to remember them.

    The key of the last handled row is stored. After a crash, the copy continues there. This is a variant of the
    watermarks of DBLog (Andreakis and Papapanagiotou, 2020).
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Callable, Sequence
from datetime import datetime
from functools import partial
from typing import Final

import asyncpg
import msgspec

from streamfw.errors import BrokerRefused, BrokerUnavailable
from streamfw_postgres.optional_facts import fetch_facts
from streamfw_postgres.schema.identifiers import placed
from streamfw_postgres.sessions.dedicated import DedicatedConnection

from . import table_copies
from .change import COPY_PREFIX, Wal
from .continuity import unused_start
from .distribution import Distribution
from .pgoutput import UNCHANGED, ChangedRow, LogicalMessage, Transaction, packed_values
from .plans import LogServer, SlotPlan
from .rows import key_of
from .tables import Table, describe, lock, unseen_by

log = logging.getLogger("streamfw.postgres")
_CHUNK: Final = 1000
_BYTES: Final = 8 * 1024 * 1024  # of a chunk, before its last row
_RECENT: Final = 100_000  # changes that are remembered while a table is copied
_MARK: Final = "select pg_logical_emit_message(true, $1, $2::text)"
_AGAIN: Final = 5.0  # seconds between two looks for a copy that was requested
_LOOK: Final = 0.1  # seconds between two looks at the writers
_PATIENT: Final = 50  # of these looks until a warning
_NOWHERE: Final = Transaction(0, 0.0, 0)  # until the chunk is delivered
# $1 publication, $2 schema, $3 table. The second value changes if the table is replaced, or was unpublished meanwhile.
ORIGIN_SQL: Final = """
select c.oid, concat_ws(' ', c.oid, (select r.oid from pg_publication_rel r
  join pg_publication p on p.oid = r.prpubid where p.pubname = $1 and r.prrelid = c.oid))
from pg_class c join pg_namespace n on n.oid = c.relnamespace
join pg_publication_tables t on t.pubname = $1 and t.schemaname = n.nspname and t.tablename = c.relname
where n.nspname = $2 and c.relname = $3"""
WRITERS_SQL: Final = """
select virtualtransaction, pid from pg_locks where mode = 'RowExclusiveLock' and granted
and database = (select oid from pg_database where datname = current_database())
and relation in (select $1::oid union all select relid from pg_partition_tree($1::oid))"""


class _Progress(msgspec.Struct):
    """A row of the table ``table_copy``."""

    started: datetime
    after: list[str] | None
    finished: bool
    origin: str | None
    shape: str | None

    def fits(self, table: Table) -> bool:
        """Return whether the rows that were copied so far are still right, and in the same order."""
        if self.after is None:
            return True
        if self.shape is None:  # an older release began it, which skipped rows unless the operators were built in
            key = table.primary_key
            return len(self.after) >= len(key) and all("(pg_catalog." in one.greater for one in key)
        known = msgspec.json.decode(self.shape, type=dict[str, str])
        return all(known[at] == now if at in known else at in table.blank for at, now in table.shape.items())


class _Chunk(msgspec.Struct):
    """Rows that were read, each with a text that identifies it. `token`: in the message behind them. `delivered` is
    False if they have to be read again."""

    token: bytes
    started: datetime
    rows: Sequence[tuple[str, ChangedRow]]
    last: list[str] | None
    shape: str
    final: bool
    delivered: asyncio.Future[bool]


class Copier:
    """Copies the tables of one slot."""

    def __init__(self, changes: Distribution, role: DedicatedConnection, schema: str, plan: SlotPlan) -> None:
        self._changes = changes
        self._role = role
        self._schema = schema
        self._plan = plan
        self._chunk: _Chunk | None = None
        self._size = _CHUNK  # lower after large rows, because the server also formats those that it cuts off
        self.place: tuple[str, str] | None = None
        """The table that is copied now."""
        self._recent: list[tuple[int, str | None, bool]] = []  # its changes: transaction, key, has all values
        self._forgot = True  # changes have passed that are not in that list
        self._unseen: Callable[[int], bool] = lambda xid: True  # by the last snapshot

    async def check_slot(self, server: LogServer) -> None:
        """Start all copies again if the slot is newer than they are. Call it before the slot is read."""
        start = await unused_start(server, self._plan.slot)
        if start is None or not await server.primary.value(table_copies.USABLE_SQL, self._schema):
            return
        if await fetch_facts(server.primary, placed(table_copies.OUTDATED_SQL, self._schema), self._plan.slot, start):
            log.warning("slot %s is new, so tables with snapshot=True are copied again", self._plan.slot)

    async def run(self, sources: Sequence[Wal]) -> None:
        """Copy the tables of these sources that are not copied yet, and later those that are requested again."""
        if not sources:
            return
        while True:
            for source in sources:
                try:
                    while await self._advance(source):
                        pass
                finally:
                    self.place = None
                    self._chunk = None
                    self._recent = []
                    self._forgot = True
                    self._unseen = lambda xid: True
            await asyncio.sleep(_AGAIN)

    async def _stored(self, sql: str, source: Wal, *values: object) -> list[asyncpg.Record]:
        return await fetch_facts(self._role, placed(sql, self._schema), self._plan.slot, source.table, *values)

    async def _advance(self, source: Wal) -> bool:
        """Copy one chunk, and wait until it is handled. Return False if there is nothing to do."""
        found = await self._role.fetch(ORIGIN_SQL, self._plan.publication, *source.place)
        if not found:
            return False  # the reader reports it
        ((oid, origin),) = found
        progress = _Progress(*(await self._stored(table_copies.START_SQL, source))[0])
        await self._stored(table_copies.CONFIRM_SQL, source, origin)
        losses = self._changes.losses
        chunk = None
        if progress.origin in (None, origin):
            if progress.finished:
                return False
            if self.place is None:
                verb = "begins" if progress.after is None else "continues"
                log.info("the snapshot of table %r %s (slot %s)", source.table, verb, self._plan.slot)
            if self._forgot:
                self.place = source.place
                self._forgot = False
                await self._await_writers(source, oid)
            chunk = await self._role.run(partial(self._read, source, oid, progress))
        if chunk is None and found != await self._role.fetch(ORIGIN_SQL, self._plan.publication, *source.place):
            return True  # a new number of shards replaces the stored origin too
        if chunk is None:
            log.warning("table %r was replaced or altered, so its copy starts again", source.table)
            await self._stored(table_copies.RESTART_SQL, source, origin)
            self._forgot = True
        elif await chunk.delivered:
            await self._changes.copies_settled(losses)
            after = chunk.last or progress.after
            await self._stored(table_copies.FINISHED_SQL, source, after, chunk.final, chunk.shape, chunk.started)
            if chunk.final:
                log.info("the snapshot of table %r is complete (slot %s)", source.table, self._plan.slot)
        return True

    async def _await_writers(self, source: Wal, oid: int) -> None:
        writers = {*map(tuple, await self._role.fetch(WRITERS_SQL, oid))}
        looks = 0
        while writers:
            await asyncio.sleep(_LOOK)
            if (looks := looks + 1) == _PATIENT:
                pids = [pid for _, pid in writers]
                log.warning("the copy of %r waits for transactions that write to it (pids %s)", source.table, pids)
            writers &= {*map(tuple, await self._role.fetch(WRITERS_SQL, oid))}

    async def _read(self, source: Wal, oid: int, progress: _Progress, sql: asyncpg.Connection) -> _Chunk | None:
        """Read the next chunk, and write its message. Return None if the copy has to start again."""
        async with sql.transaction():
            if not await lock(sql, oid, source):
                raise BrokerUnavailable(f"Postgres: table {source.table!r} was dropped during its copy")
            table = await describe(sql, oid, self._plan.publication)
            if not progress.fits(table):
                return None
            relation = table.relation
            width = len(table.primary_key)
            await self._changes.routes.learn(relation)
            keyed = 0 < len(relation.key) == len(table.identity)
            if not keyed and relation.identity == "f" and {"update", "delete"} & {*source.operations}:
                raise BrokerRefused(
                    f"Postgres: the log lacks a column of the primary key of {source.table!r}, which "
                    "Wal(snapshot=True) needs: leave out snapshot=, or choose operations=('insert',)"
                )
            after = (progress.after or [])[:width]
            records = await sql.fetch(table.chunk_sql(bool(after), self._size, _BYTES), *after)
            final = not records or (len(records) < self._size and records[-1][-2] < _BYTES)
            self._size = _CHUNK if final else min(_CHUNK, 2 * len(records))
            head = b"I" + oid.to_bytes(4) + b"N"
            rows = []
            last = None
            for record in records:
                values = [None if text is None else text.encode() for text in record[width:-2]]
                row = ChangedRow("snapshot", relation, _NOWHERE, 0, head + packed_values(values))
                rows.append((str(key_of(row)) if keyed else "\x1f".join(record[:width]), row))
            if records:
                last = list(records[-1][:width])
                self._unseen = unseen_by(records[0][-1])
                self._recent = [change for change in self._recent if self._unseen(change[0])]
            token = secrets.token_hex(8)
            shape = msgspec.json.encode(table.shape).decode()
            chunk = _Chunk(token.encode(), progress.started, rows, last, shape, final, asyncio.Future())
            self._chunk = chunk
            await sql.execute(_MARK, COPY_PREFIX, token)
        return chunk

    # -- what the log says meanwhile

    def changed(self, row: ChangedRow, delivered: bool) -> None:
        """Note a change. Its row may be outdated in the current chunk, or in a later one."""
        xid = row.transaction.xid
        if (row.relation.schema, row.relation.table) != self.place or not self._unseen(xid):
            return
        if not delivered and row.operation != "delete":
            return  # the subscriber gets this row only from the copy
        if len(self._recent) >= _RECENT:
            self._recent = []
            self._forgot = True
        old, new = row.images()
        whole = new is None or UNCHANGED not in new
        self._recent += [(xid, key_of(row, image), whole) for image in (old, new) if image is not None]

    def marked(self, message: LogicalMessage) -> None:
        """Deliver a chunk at its message."""
        chunk = self._chunk
        if message.prefix != COPY_PREFIX or chunk is None or message.content != chunk.token or chunk.delivered.done():
            return
        self._chunk = None
        changed = {key: whole for _, key, whole in self._recent}
        usable = not self._forgot and all(changed.get(key, True) for key, _ in chunk.rows)
        if usable:
            for number, (_, row) in enumerate(chunk.rows):
                row.transaction = message.transaction
                row.number = number
            rows = [(key, row) for key, row in chunk.rows if key not in changed]
            self._changes.put_copies(rows, chunk.started.strftime("%Y%m%d%H%M%S%f"))
        chunk.delivered.set_result(usable)
