"""Depth of the queues, a look at their messages, and pausing them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from streamfw.broker import QueueStatus
from streamfw.brokerkit.suspects import ALONE
from streamfw.message import Message
from streamfw_postgres.schema.headers import readable
from streamfw_postgres.schema.identifiers import placed
from streamfw_postgres.schema.row_ages import OUTBOX_SINCE_SQL, SINCE_SQL, age_sql
from streamfw_postgres.schema.row_states import HOLDS_SQL, LOCKS_SQL, TAKEN_SQL, counts_of
from streamfw_postgres.sessions.dedicated import DedicatedConnection

# Only a running subscriber clears the time of a row that is due.
_DUE: Final = f"(m.run_at <= now() or m.run_at is null and not {TAKEN_SQL})"
COUNTS_SQL: Final = f"""
count(*) filter (where {_DUE}) as ready,
count(*) filter (where m.run_at > now()) as later,
count(*) filter (where m.run_at is null and {TAKEN_SQL}) as in_work,
{age_sql(f"min({SINCE_SQL}) filter (where {_DUE})")} as oldest, {age_sql(OUTBOX_SINCE_SQL)} as in_outbox,
{HOLDS_SQL} as holds"""
"""Columns over the rows ``m`` of the group ``c``, for `counts_of`. Needs `LOCKS_SQL`."""
_READY: Final = "from {schema}.message m where m.consumer = c.id and m.run_at is null"
_SHARE: Final = "(select greatest(100, 20000 / count(*)) from {schema}.consumer)"
# The crashes and the id of the message that has the most. It was claimed before, so it is among the first rows.
_SUSPECT: Final = f"""(
  select array[crashes::text, message_id] from (
    select m.recovered % {ALONE} + (m.token <> 0 and not {TAKEN_SQL})::int as crashes, m.message_id, m.id
    from (select m.xmax, m.tableoid, * {_READY} order by m.consumer, m.priority, m.id limit {_SHARE}) m
    where m.recovered > 0) x
  where crashes > 1 order by crashes desc, id limit 1)"""
_GROUP: Final = f"""c.queue, c.grp, c.paused_at is not null as paused, {_SUSPECT} as suspect,
  case when c.grp <> '' then extract(epoch from now() - c.seen_at)::float8 end as unread"""

WAITING_SQL: Final = f"""
with {LOCKS_SQL}
select {_GROUP}, {COUNTS_SQL}
from {{schema}}.consumer c left join {{schema}}.message m on m.consumer = c.id
group by c.id order by c.queue, c.grp"""

# The same columns from the two indexes, and from few rows: those up to the first available one, its share of 20,000
# behind it, and the one with the lowest id, which a low priority may keep far behind. Claims take rows from the front.
_PASSED: Final = "from {schema}.message m where m.consumer = c.id and m.run_at <= now()"
_ESTIMATED_SINCE: Final = f"""least(h.oldest, (select {SINCE_SQL} {_PASSED} order by m.run_at limit 1),
    (select {SINCE_SQL} from {{schema}}.message m where m.id = r.lowest and not {TAKEN_SQL}))"""
ESTIMATE_SQL: Final = f"""
with {LOCKS_SQL}
select {_GROUP}, r.n - w.n + (select count(*) {_PASSED}) as ready,
  (select count(*) from {{schema}}.message m where m.consumer = c.id and m.run_at > now()) as later, w.n as in_work,
  {age_sql(_ESTIMATED_SINCE)} as oldest, {age_sql(OUTBOX_SINCE_SQL)} as in_outbox,
  {HOLDS_SQL} as holds
from {{schema}}.consumer c
cross join lateral (select count(*) as n, min(m.id) as lowest {_READY}) r
left join lateral (
  select m.priority, m.id {_READY} and not {TAKEN_SQL} order by m.consumer, m.priority, m.id limit 1) f on true
cross join lateral (
  select count(*) filter (where taken) as n, min(since) filter (where not taken) as oldest
  from (select {TAKEN_SQL} as taken, {SINCE_SQL} as since {_READY} and (m.priority, m.id) >= (f.priority, f.id)
    order by m.consumer, m.priority, m.id limit {_SHARE}) x) h
cross join lateral (select case when f.id is null then r.n
  else h.n + (select count(*) {_READY} and (m.priority, m.id) < (f.priority, f.id)) end as n offset 0) w
order by c.queue, c.grp"""

# $1 queue, $2 group, $3 limit. One for each of the two partial indexes, in its order.
PEEK_SQL: Final = tuple(
    f"""
with {LOCKS_SQL}
select m.created_at, m.message_id, m.key, m.headers, m.body, m.attempt from {{schema}}.message m
where m.consumer = (select c.id from {{schema}}.consumer c where c.queue = $1::text and c.grp = $2::text)
  and m.{state} order by m.consumer, {order} limit $3"""
    for state, order in (
        (f"run_at is null and not {TAKEN_SQL}", "m.priority, m.id"),
        ("run_at is not null", "m.run_at"),
    )
)

# $1 queue, $2 group or null for all, $3 whether to pause. Returns the groups, also those that were paused already.
PAUSE_SQL: Final = """
update {schema}.consumer set paused_at = case when $3::bool then coalesce(paused_at, now()) end
where queue = $1::text and grp <> '' and ($2::text is null or grp = $2) returning grp"""

# $1 queue.
_ORPHANED_SQL: Final = """
with c as (select id from {schema}.consumer where queue = $1::text and grp = ''),
holds as (delete from {schema}.held_key where consumer = (select id from c))
update {schema}.consumer set paused_at = null where id = (select id from c) and paused_at is not null"""


async def pause_groups(
    role: DedicatedConnection, schema: str, name: str, group: str | None, paused: bool
) -> Sequence[str]:
    """Pause groups of a queue, or let them continue, and return their names. Raises `BrokerError`."""
    return sorted([row[0] for row in await role.fetch(placed(PAUSE_SQL, schema), name, group, paused)])


async def end_orphaned_pauses(role: DedicatedConnection, schema: str, name: str) -> None:
    """End the pause and the holds of a removed last group, whose row the next first group gets. Raises
    `BrokerError`."""
    await role.fetch(placed(_ORPHANED_SQL, schema), name)


async def read_queues(role: DedicatedConnection, schema: str, estimate: bool = False) -> Sequence[QueueStatus]:
    """Return the depth of all queues. Raises `BrokerError`."""
    rows = await role.fetch(placed(ESTIMATE_SQL if estimate else WAITING_SQL, schema))
    found = []
    for row in rows:
        waiting, delayed, oldest = counts_of(row)
        crashes, crashed = row["suspect"] or (0, "")
        found.append(QueueStatus(
            name=row["queue"], group=row["grp"], waiting=waiting, delayed=delayed, in_work=row["in_work"],
            oldest=oldest, unread=row["unread"], paused=row["paused"], crashes=int(crashes), crashed=crashed,
        ))  # fmt: skip
    return found


async def read_waiting(role: DedicatedConnection, schema: str, name: str, group: str, limit: int) -> Sequence[Message]:
    """Return the first messages of a queue, the delayed ones last. Raises `BrokerError`."""
    rows: list[Any] = []
    for sql in PEEK_SQL:
        if len(rows) < limit:
            rows += await role.fetch(placed(sql, schema), name, group, limit - len(rows))
    return [
        Message(
            name=name,
            body=body,
            message_id=message_id,
            key=key,
            attempt=attempt,
            timestamp=created_at.timestamp(),
            raw_headers=readable(headers),
        )
        for created_at, message_id, key, headers, body, attempt in rows
    ]
