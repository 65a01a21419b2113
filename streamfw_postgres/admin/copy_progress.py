"""How many rows the snapshot of a table still has to copy. It follows from the key that `Copier` stores per chunk."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import asyncpg
import msgspec
from msgspec.structs import replace

from streamfw.contracts.administration import LogStatus
from streamfw_postgres.schema.identifiers import placed
from streamfw_postgres.wal.change import Wal
from streamfw_postgres.wal.copying import ORIGIN_SQL
from streamfw_postgres.wal.plans import LogServer
from streamfw_postgres.wal.tables import Table, describe

COUNTED = 32 * 1024**2  # bytes of a table up to which its rows are counted, and not estimated by the planner
_COPIES: Final = (
    "select slot, after, finished from {schema}.table_copy where slot = any($1::text[]) and table_name = $2"
)
_SIZE: Final = """
select coalesce((select sum(pg_relation_size(relid)) from pg_partition_tree($1::oid)), pg_relation_size($1::oid))"""


async def with_copy_progress(server: LogServer, source: Wal, group: str, log: LogStatus) -> LogStatus:
    """Add the progress of an unfinished snapshot, as far as this role may see it. Raises `BrokerError`."""
    return await server.primary.run(partial(_read, server.schema, source, group, log))


async def _read(schema: str, source: Wal, group: str, log: LogStatus, sql: asyncpg.Connection) -> LogStatus:
    slots = [source.slot_of(group, shard) for shard in range(source.shard_count)]
    with suppress(asyncpg.PostgresError):  # a missing right or table, a lock, or a key that has changed its type
        async with sql.transaction():
            copies = {row["slot"]: row for row in await sql.fetch(placed(_COPIES, schema), slots, source.table)}
            unfinished = [slot for slot in slots if slot not in copies or not copies[slot]["finished"]]
            if not unfinished:
                return log
            log = replace(log, copying=True)
            await sql.execute("set local lock_timeout = 100")
            rows = 0
            left = 0
            for shard, slot in enumerate(slots):
                publication = source.publication_of(group, shard)
                if (oid := await sql.fetchval(ORIGIN_SQL, publication, *source.place)) is None:
                    return log
                table = await describe(sql, oid, publication)
                rows += await _count(sql, oid, table, source.shard_count)
                if slot in unfinished:
                    after = copies[slot]["after"] if slot in copies else None
                    left += await _count(sql, oid, table, source.shard_count, after or ())
            log = replace(log, rows=rows, rows_to_copy=min(left, rows))
    return log


async def _count(sql: asyncpg.Connection, oid: int, table: Table, shards: int, after: Sequence[str] = ()) -> int:
    """Return the number of rows of one shard, or of those `after` a key."""
    width = len(table.primary_key)
    after = after[:width] if len(after) >= width else ()  # with a new key, the copy starts again
    is_small = await sql.fetchval(_SIZE, oid) * shards <= COUNTED
    if shards > 1 and not is_small:
        table = replace(table, condition=None)  # the planner cannot judge the hash that divides the rows
    rows = f"from {table.sql} t where {' or '.join(table.ranges(bool(after)))}"
    if is_small:
        return int(await sql.fetchval(f"select count(*) {rows}", *after))
    plans = msgspec.json.decode(await sql.fetchval(f"explain (format json) select {rows}", *after))
    return int(plans[0]["Plan"]["Plan Rows"]) // shards
