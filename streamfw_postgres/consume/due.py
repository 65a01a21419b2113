"""The due rows of one group in the standard table, read without the state of its claims."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Final

from streamfw.brokerkit.leases.due import MOST_DUE, DueRow
from streamfw.brokerkit.leases.rows import RowId
from streamfw_postgres.schema.identifiers import placed
from streamfw_postgres.schema.row_locks import ROW_LOCK_SQL, TAKEN_LOCKS_SQL

from .host import Host
from .keyed_statements import in_shards
from .statements import NOT_PAUSED

# $1 consumer, $2 shards, $3 keys to pass over.
_FREE: Final = f"""q.consumer = $1 and q.lease_until < now() and {in_shards("$2")}
  and (q.key is null or q.key not in (select unnest($3::text[])) and not exists (select from {{schema}}.held_key h
    where h.consumer = $1 and h.key_hash = hashtextextended(q.key, 0) and h.until > now()))"""
_SOME: Final = f"select q.id, q.key, q.attempt, q.tableoid as place from {{schema}}.message q where {_FREE}"
_FROM_DUE: Final = f"""from (
  ({_SOME} and q.run_at is null order by q.priority, q.id limit {MOST_DUE})
  union all
  ({_SOME} and q.run_at <= now() order by q.run_at limit {MOST_DUE})) q (id, key, attempt, tableoid)
where {NOT_PAUSED} limit {MOST_DUE}"""
# Whether a session of the advisory form has the row or its key.
_TAKEN: Final = f"""{ROW_LOCK_SQL.format(q="q")} in ({TAKEN_LOCKS_SQL})
  or hashtextextended(q.key, q.tableoid::bigint << 31 | $1) in ({TAKEN_LOCKS_SQL})"""


class DueMessages:
    """See `DueRows`. `place` returns the id of the group, and the shards of this process. `by_key`: rows wait for the
    earlier ones of their key. `advisory`: claims hold advisory locks."""

    def __init__(self, host: Host, place: Callable[[], tuple[int, int]], by_key: bool, advisory: bool) -> None:
        self._host = host
        self._place = place
        self._by_key = by_key
        taken = _TAKEN if advisory else "false"
        self._sql = placed(f"select q.id, q.key, q.attempt, {taken} {_FROM_DUE}", host.settings.schema)

    async def due_rows(self, passed: Collection[str]) -> Sequence[DueRow]:
        """See `DueRows.due_rows`. Empty queues share one statement."""
        consumer, shards = self._place()
        waiting, delayed, _ = await self._host.upkeep.depth(consumer, 1)
        if not waiting and not delayed:
            return []
        records = await self._host.looking.fetch(self._sql, consumer, shards, list(passed))
        rows = [(DueRow(row_id, key if self._by_key else None, count), taken) for row_id, key, count, taken in records]
        busy = {row.lane for row, taken in rows if taken} - {None}
        return [row for row, taken in rows if not taken and row.lane not in busy]

    async def not_locked(self, ids: Sequence[RowId]) -> Collection[RowId]:
        """See `DueRows.not_locked`."""
        return [record[0] for record in await self._host.looking.fetch(self._host.statements.unlocked, ids)]
