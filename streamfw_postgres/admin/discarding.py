"""Removes the messages of one group from the standard table."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from functools import partial
from typing import Final

import asyncpg

from streamfw.broker import Subscription
from streamfw.brokerkit.header_column import encode, last_error, readable
from streamfw.contracts.administration import Portion, Removal
from streamfw_postgres.schema.content import inserting
from streamfw_postgres.schema.fair import FIRST_TURN
from streamfw_postgres.schema.identifiers import placed
from streamfw_postgres.schema.row_locks import ROW_LOCK_SQL
from streamfw_postgres.schema.row_states import HOLDS_KEY_SQL, MAY_HOLD_KEY_SQL
from streamfw_postgres.sessions.dedicated import DedicatedConnection
from streamfw_postgres.unique.tables import END_WINDOWS_SQL, WINDOWS_SQL

_ROWS: Final = 500  # of one portion; each takes an advisory lock, and the server has room for some thousands
_OF_GROUP: Final = """(select id, message_id from {schema}.message where consumer = c.id and run_at is null
  union all select id, message_id from {schema}.message where consumer = c.id and run_at is not null) m"""

# $1 queue, $2 group, $3 message id or null.
_SURVEY: Final = f"""
select c.id, b.first, b.last, to_regclass('{{schema}}.unique_key') is not null
from {{schema}}.consumer c cross join lateral (
  select min(m.id) as first, max(m.id) as last from {_OF_GROUP} where $3::text is null or m.message_id = $3) b
where c.queue = $1::text and c.grp = $2::text"""
# $1 consumer, $2 and $3 the first and the last id, $4 message id or null, $5 prefix, $6 limit. ``+ 0`` keeps the
# planner at the primary key.
_NEWEST: Final = """
select array(select id from {schema}.message
  where id between $2 and $3 and consumer + 0 = $1 and ($4::text is null or message_id = $4)
    and starts_with(message_id, $5) order by id desc limit $6)"""
# $1 ids, $2 also leased ones. A unique message may have replaced a row meanwhile, so $3 and $4 are as $4 and $5 above.
# $5 consumer, because a failover may have given the ids to another queue.
_MEANT: Final = """m.id = any($1::bigint[]) and ($3::text is null or m.message_id = $3)
  and starts_with(m.message_id, $4) and m.consumer + 0 = $5"""
_TAKE: Final = f"""
select m.id, m.message_id, m.attempt, case when $3::text is not null then m.headers end from {{schema}}.message m
where {_MEANT} and ($2::bool or m.lease_until < now())
  and pg_try_advisory_xact_lock_shared({ROW_LOCK_SQL.format(q="m")}) for update skip locked"""
_LEFT: Final = f"select count(*) from {{schema}}.message m where {_MEANT} and $2::bool is not null"
_PRIORITY: Final = f"case when m.priority < {FIRST_TURN} then m.priority else c.usual_priority end"
# $1 id, $2 headers, $3 the queue of dead letters.
_BURY: Final = f"""
{inserting("m", consumer="c.id", priority=_PRIORITY, headers="$2")}
from {{schema}}.message m, {{schema}}.consumer c where m.id = $1 and c.queue = $3::text order by c.id"""
# $1 ids. A hold is ended and not deleted, because its end makes the claims go back to the rows behind it.
_DELETE: Final = """
with gone as (delete from {schema}.message where id = any($1::bigint[]) returning *)
update {schema}.held_key h set until = now() from gone m where """
# $1 consumer. A retry that used no attempt and had no error looks like any row. It was the first one of its key.
_HOLDS: Final = "select key_hash, until from {schema}.held_key where consumer = $1 and until > now()"
_END_HOLDS: Final = """
update {schema}.held_key h set until = now() from unnest($2::bigint[], $3::timestamptz[]) u (key_hash, until)
where h.consumer = $1 and h.key_hash = u.key_hash and h.until = u.until"""
# $1 ids.
_END_HOLD_OF_FIRST: Final = """
update {schema}.held_key h set until = now() from {schema}.message m
where m.id = any($1::bigint[]) and m.run_at is null and h.consumer = m.consumer
  and h.key_hash = hashtextextended(m.key, 0) and not exists (
    select from {schema}.message e where e.consumer = m.consumer and e.run_at is null and e.key = m.key
      and e.id <> m.id and ((e.priority, e.id) < (m.priority, m.id) or e.attempt > 0))"""


class StandardRemoval:
    """One removal; see `Discarding.remove`. Each portion is a transaction."""

    def __init__(self, role: DedicatedConnection, schema: str, subscription: Subscription, removal: Removal) -> None:
        self._role = role
        self._schema = schema
        self._subscription = subscription
        self._removal = removal
        self._windows: dict[str, str] = {}  # the unique keys by message id

    def _sql(self, text: str) -> str:
        return placed(text, self._schema)

    async def portions(self, group: str) -> AsyncIterator[Portion]:
        """Remove the messages. `group`: as the table of consumers has it."""
        role = self._role
        name = self._subscription.name
        removal = self._removal
        for consumer, first, last, has_unique in await role.fetch(self._sql(_SURVEY), name, group, removal.message_id):
            if has_unique and last is not None:
                self._windows = {row[0]: row[1] for row in await role.fetch(self._sql(WINDOWS_SQL), name)}
            is_purge = removal.message_id is None and not removal.prefix
            holds = await role.fetch(self._sql(_HOLDS), consumer) if is_purge else []
            meant = removal.message_id, removal.prefix
            while last is not None:
                ids = await role.value(self._sql(_NEWEST), consumer, first, last, *meant, _ROWS)
                yield await role.atomically(partial(self._remove, consumer=consumer, ids=ids))
                last = ids[-1] - 1 if len(ids) == _ROWS else None
            if holds:
                await role.count(self._sql(_END_HOLDS), consumer, *zip(*holds, strict=True))
                yield Portion()

    async def _remove(self, connection: asyncpg.Connection, consumer: int, ids: Sequence[int]) -> Portion:
        subscription = self._subscription
        removal = self._removal
        meant = ids, removal.claimed, removal.message_id, removal.prefix, consumer
        rows = await connection.fetch(self._sql(_TAKE), *meant)
        taken = [row[0] for row in rows]
        message_ids = [row[1] for row in rows]
        if rows and removal.letter is not None:
            await connection.execute(self._sql("select {schema}.ensure_queue($1)"), subscription.dead_letter)
            for row_id, _, attempts, raw in rows:
                headers = removal.letter_headers(subscription, readable(raw), attempts, last_error(raw))
                await connection.execute(self._sql(_BURY), row_id, encode(headers), subscription.dead_letter)
        if removal.message_id is not None:
            await connection.execute(self._sql(_END_HOLD_OF_FIRST), taken)
        holds_key = MAY_HOLD_KEY_SQL if removal.message_id is None else HOLDS_KEY_SQL
        await connection.execute(self._sql(_DELETE + holds_key), taken)
        if keys := [self._windows[one] for one in message_ids if one in self._windows]:
            await connection.execute(self._sql(END_WINDOWS_SQL), subscription.name, keys, message_ids)
        return Portion(message_ids, claimed=await connection.fetchval(self._sql(_LEFT), *meant))
