"""Registers the groups that an app has for one queue together, so that each gets what was kept for the first."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final

import asyncpg

from streamfw.broker import Subscription
from streamfw.brokerkit.leases.groups import sibling_groups
from streamfw.features.shared.options import Shared
from streamfw_postgres.log.options import Log
from streamfw_postgres.log.tables import INTAKE
from streamfw_postgres.queue import Queue
from streamfw_postgres.schema.content import inserting
from streamfw_postgres.schema.fair import FIRST_TURN
from streamfw_postgres.schema.identifiers import placed
from streamfw_postgres.sessions.dedicated import DedicatedConnection

# It takes the lock of the queue's groups, until the commit.
_ENSURE: Final = "select {schema}.ensure_queue($1)"
_KEPT: Final = "select id from {schema}.consumer where queue = $1 and grp = ''"
_REGISTER: Final = "select {schema}.register_group($1, g) from unnest($2::text[]) g"
_HAS_UNIQUE: Final = "select has_table_privilege(to_regclass('{schema}.unique_key'), 'update')"
_PRIORITY: Final = f"case when priority < {FIRST_TURN} then priority else 0 end"
# $1 the consumer that has the messages, $2 the others, $3 the queue. Each state has its own partial index.
_COPY: Final = f"""
with kept as materialized (
  select * from {{schema}}.message where consumer = $1 and run_at is null
  union all
  select * from {{schema}}.message where consumer = $1 and run_at is not null),
copied as (
  {inserting("kept", consumer="c", created_at="created_at", run_at="run_at", priority=_PRIORITY)}
  from kept, unnest($2::int[]) c order by kept.id, c returning id, message_id, created_at)
"""
# A unique key lists the rows of its message, so that a replacement or a cancellation reaches all groups.
_LIST_COPIES: Final = """
update {schema}.unique_key u set ids = u.ids || added.ids from (
  select o.key, array_agg(copied.id) as ids from {schema}.unique_key o cross join unnest(o.ids) i (id)
  join kept using (id) join copied on (copied.message_id, copied.created_at) = (kept.message_id, kept.created_at)
  where o.queue = $3 group by o.key) added
where u.queue = $3 and u.key = added.key"""


async def register_siblings(role: DedicatedConnection, schema: str, subscriptions: Sequence[Subscription]) -> None:
    """Register the groups of each queue that has several among these subscriptions. Raises `BrokerError`."""
    readers = [one for one in subscriptions if one.source is None or isinstance(one.source, Queue)]
    for one in subscriptions:
        if isinstance(one.source, Shared) and isinstance(one.source.log, Log):  # a log is one group of its queue
            readers.append(Subscription(one.source.log.name, INTAKE))
    for name, groups in sibling_groups(readers).items():
        await role.atomically(partial(_register, schema=schema, name=name, groups=groups))


async def _register(connection: asyncpg.Connection, schema: str, name: str, groups: Sequence[str]) -> None:
    await connection.execute(placed(_ENSURE, schema), name)
    if (kept := await connection.fetchval(placed(_KEPT, schema), name)) is None:
        return
    others = [row[0] for row in await connection.fetch(placed(_REGISTER, schema), name, groups) if row[0] != kept]
    ending = _LIST_COPIES if await connection.fetchval(placed(_HAS_UNIQUE, schema)) else "select $3::text"
    await connection.execute(placed(_COPY + ending, schema), kept, others, name)
