"""The migrations of the table of relays, and the SQL of `PostgresRelayRegistry`.

A relay forwards the messages of an outbox to a broker, its *target*. Each relay announces itself in this table. *Held*
rows are messages that cannot be forwarded yet. They wait in queues of their own; see `HeldRows`.
"""

from __future__ import annotations

from typing import Final

from streamfw_postgres.schema.content import insert_sql
from streamfw_postgres.schema.fair import FIRST_TURN
from streamfw_postgres.schema.migrations import MigrationSeries

RELAYS: Final = MigrationSeries.read("relays")

# $1 queue, $2 app, $3 target, $4 group, $5 aliases. Runs before the group is registered. So a group without any relay
# is that of an earlier release, and has had its copies since then.
REGISTER_RELAY_SQL: Final = """
insert into {schema}.relay (queue, app, target, grp, aliases, consumer, since, alive_until)
select $1, $2, $3, $4, $5, coalesce(c.id, 0), coalesce(c.created_at, now()), now()
from (select) x left join {schema}.consumer c on c.queue = $1::text and c.grp = $4::text
  and not exists (select from {schema}.relay r where r.queue = $1 and r.grp = $4)
on conflict do nothing"""

# $1 queue, $2 app, $3 target, $4 group, $5 aliases, $6 consumer, $7 seconds for which the relay counts as alive.
ANNOUNCE_SQL: Final = """
insert into {schema}.relay as r (queue, app, target, grp, aliases, consumer, alive_until)
values ($1, $2, $3, $4, $5, $6, now() + $7::float8 * interval '1 s')
on conflict (queue, app, target, grp) do update
set aliases = excluded.aliases, consumer = excluded.consumer, alive_until = excluded.alive_until,
  since = case when r.consumer = excluded.consumer then r.since else excluded.since end"""

# $1 queue. Returns its relays, and those of its targets' queues that have due rows. One subquery for each of the two
# partial indexes.
RELAYS_AND_QUEUES_SQL: Final = """
select array(
  select (r.app, r.target, r.aliases, r.grp, r.consumer is null,
    (select date_part('epoch', r.since) from {schema}.consumer c where c.id = r.consumer and c.grp = r.grp),
    r.alive_until > now())
  from {schema}.relay r where r.queue = $1 order by r.alive_until desc
), array(
  select c.queue from {schema}.consumer c where case when starts_with(c.queue, $1 || '.to-') then coalesce(
    (select true from {schema}.message m where m.consumer = c.id and m.run_at is null
      order by m.priority desc, m.id desc limit 1),
    (select true from {schema}.message m where m.consumer = c.id and m.run_at <= now() order by m.run_at limit 1)
  ) end
)"""

# $1 queues, $2 keys. Returns for each key the first of these queues that has it. Rows with a key wait for their retry
# without `run_at`.
FIND_KEYS_SQL: Final = """
select distinct on (k.key) k.key, c.queue from {schema}.consumer c cross join lateral (
  select distinct m.key from {schema}.message m
  where m.consumer = c.id and m.run_at is null and (m.key in (select unnest($2::text[]))) is true) k
where c.queue = any($1::text[]) order by k.key, array_position($1, c.queue)"""

# $1 source, $2 destination. Moves all due rows, or none if one of them has a valid lease.
MOVE_QUEUE_SQL: Final = f"""
with destination as (select id from {{schema}}.consumer where queue = $2),
locked as materialized (
  select m.id, m.lease_until, m.token from {{schema}}.message m
  where m.consumer in (select id from {{schema}}.consumer where queue = $1) and coalesce(m.run_at <= now(), true)
  order by m.id for update),
gone as (
  delete from {{schema}}.message m where m.id = any(array(select id from locked))
    and exists (select from destination) and not exists (select from locked where token <> 0 and lease_until > now())
  returning m.*)
{insert_sql("g", consumer="d.id", created_at="g.created_at")}
from gone g, destination d order by g.id"""

# A held row is stored with the priority 0, and then gets this one. That puts it into `message_turn`, the only index by
# key, which other messages do not pay for. Earlier releases read held rows whatever their priority.
_INDEXED: Final = FIRST_TURN + 1
# Its users complete the subquery.
_HELD_ROWS: Final = f"""{{schema}}.consumer c cross join (values (0), ({_INDEXED})) p (priority) cross join lateral (
  select m.id, m.key from {{schema}}.message m where m.consumer = c.id and m.run_at is null"""

# $1 the queues of targets, $2 limit, $3 queues to leave out. A range of priorities keeps the planner from reading in
# the order of the primary key.
LIST_HELD_SQL: Final = f"""
select m.id, c.queue, m.key from {_HELD_ROWS}
    and m.priority between p.priority and p.priority order by m.priority, m.id limit $2) m
where exists (select from unnest($1::text[]) t where starts_with(c.queue, t || '.')) and c.queue <> all($3::text[])
order by m.id"""

# $1 queues, $2 an id. Returns for each queue the number of rows after that id, and the highest id.
COUNT_HELD_SQL: Final = f"""
select c.queue, count(*), max(m.id) from {_HELD_ROWS}
    and (m.priority, m.id) > (p.priority, $2::bigint) and m.priority <= p.priority order by m.priority, m.id) m
where c.queue = any($1::text[]) group by c.queue"""

# $1 queues, $2 keys. Returns the keys that have held rows. It also gives new held rows their `_INDEXED`.
HELD_KEYS_SQL: Final = f"""
with held as materialized (select id from {{schema}}.consumer where queue = any($1::text[])),
new as materialized (
  select m.id, m.key from held c cross join lateral (
    select id, key from {{schema}}.message where consumer = c.id and run_at is null and priority = 0 offset 0) m),
indexed as (
  update {{schema}}.message set priority = {_INDEXED} where id = any(array(
    select id from {{schema}}.message where id = any(array(select id from new)) for update skip locked)))
select key from new where key = any($2::text[])
union
select k.key from unnest($2::text[]) k (key) cross join held c cross join lateral (
  select from {{schema}}.message m where m.consumer = c.id and coalesce(m.key, '') = k.key and m.key is not null
    and m.priority >= {FIRST_TURN} order by m.priority limit 1) m"""

# $1 ids. It checks the queue, because after a failover an id may belong to a row of any other queue.
READ_HELD_SQL: Final = """
select id, date_part('epoch', created_at), message_id, key, headers, body from {schema}.message m
where id = any($1::bigint[])
  and (select c.queue like 'outbox.%.to-%.%' from {schema}.consumer c where c.id = m.consumer)"""
# $1 ids, $2 the times of their creation.
REMOVE_READ_SQL: Final = """
delete from {schema}.message
where id = any($1::bigint[]) and date_part('epoch', created_at) = ($2::float8[])[array_position($1::bigint[], id)]"""
REMOVE_SQL: Final = "delete from {schema}.message where id = any($1::bigint[])"

# $1 name, $2 token, $3 seconds. Takes or renews a turn, which only one token has at a time. A turn is stored as a row
# among the relays, with its token as the consumer.
TAKE_TURN_SQL: Final = """
insert into {schema}.relay as r (queue, app, target, grp, aliases, consumer, alive_until)
values ($1, '', '', '', array[]::text[], $2, now() + $3::float8 * interval '1 s')
on conflict (queue, app, target, grp) do update set consumer = excluded.consumer, alive_until = excluded.alive_until
where r.consumer = excluded.consumer or r.alive_until <= now()"""
