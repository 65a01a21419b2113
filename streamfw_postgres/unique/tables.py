"""The table and the functions for unique messages."""

from __future__ import annotations

from typing import Final

from streamfw_postgres.schema.migrations import Migration, Part
from streamfw_postgres.schema.row_locks import ROW_LOCK_SQL
from streamfw_postgres.schema.row_states import HOLDS_KEY_SQL

from .replacements import FREEING_SQL, NAMING_SQL
from .requests import REQUESTS_SQL, SEES_LOCKS_SQL, WAKING_SQL

__all__ = ["CANCEL_SQL", "MAY_SWEEP_SQL", "RESCHEDULE_SQL", "SWEEP_SQL", "UNIQUE"]

# A key's row lists the rows of its message, one per group. So the table of messages needs no index for it, and messages
# without a key cost nothing. The row is locked while its message is published, replaced or cancelled. A message that a
# group has taken does not wait any more: its lease lies in the future, or its row is locked.
_TABLE = """
create table {schema}.unique_key (
  queue text not null,
  key text not null,
  message_id text not null default '',
  ids bigint[] not null default '{}',
  until timestamptz not null default '-infinity',
  primary key (queue, key)
);
comment on table {schema}.unique_key is
  'Keys of unique messages. ids: their rows. until: they count as waiting until then, even if they are done.';
"""

# Earlier releases call this function or `request_unique`. This release calls `place_unique`.
_FUNCTION = """
create function {schema}.publish_unique(
  queue_ text, key_ text, replaces boolean, keep_for float8, id_ text, message_key text, headers_ bytea, body_ bytea,
  priority_ int, delay float8
) returns text[] language plpgsql set search_path = pg_catalog, pg_temp as $body$
declare
  old {schema}.unique_key;
  waiting bigint[];
  added bigint[];
  due timestamptz := case when delay > 0 then clock_timestamp() + delay * interval '1 s' end;
begin
  if not exists (select from {schema}.consumer c where c.queue = queue_) then
    perform {schema}.ensure_queue(queue_);
  end if;
  insert into {schema}.unique_key (queue, key) values (queue_, key_) on conflict do nothing;
  select * into old from {schema}.unique_key u where u.queue = queue_ and u.key = key_ for update;
  select array_agg(x.id) into waiting from (
    select m.id from {schema}.message m where m.id = any(old.ids) and m.lease_until < now() for update skip locked) x;
  if waiting is null and old.until > clock_timestamp() or waiting is not null and not replaces then
    return array['kept', old.message_id];
  end if;
  if waiting is not null then
    update {schema}.message m set key = message_key, headers = headers_, body = body_, priority = priority_,
      run_at = due, attempt = 0, recovered = 0
    where m.id = any(waiting);
  end if;
  with stored as (
    insert into {schema}.message (consumer, run_at, priority, message_id, key, headers, body)
    select c.id, due, priority_, case when waiting is null then id_ else old.message_id end,
      message_key, headers_, body_
    from {schema}.consumer c where c.queue = queue_
      and c.id <> all(array(select m.consumer from {schema}.message m where m.id = any(waiting)))
    returning id)
  select array_agg(s.id) into added from stored s;
  update {schema}.unique_key u set ids = coalesce(waiting, '{}') || coalesce(added, '{}'),
    message_id = case when waiting is null then id_ else old.message_id end,
    until = case when keep_for > 0 then clock_timestamp() + keep_for * interval '1 s' else '-infinity' end
  where u.queue = queue_ and u.key = key_;
  return case when waiting is null then array['new', id_] else array['replaced', old.message_id] end;
end $body$;
comment on function {schema}.publish_unique is
  'Publishes a message unless one with this key waits, which is kept or replaced. Returns what was done, and the id.';
"""

# A message that replaces one of a fair queue keeps its turn.
_FAIR = """
create or replace function {schema}.publish_unique(
  queue_ text, key_ text, replaces boolean, keep_for float8, id_ text, message_key text, headers_ bytea, body_ bytea,
  priority_ int, delay float8
) returns text[] language plpgsql set search_path = pg_catalog, pg_temp as $body$
declare
  old {schema}.unique_key;
  waiting bigint[];
  added bigint[];
  due timestamptz := case when delay > 0 then clock_timestamp() + delay * interval '1 s' end;
begin
  if not exists (select from {schema}.consumer c where c.queue = queue_) then
    perform {schema}.ensure_queue(queue_);
  end if;
  insert into {schema}.unique_key (queue, key) values (queue_, key_) on conflict do nothing;
  select * into old from {schema}.unique_key u where u.queue = queue_ and u.key = key_ for update;
  select array_agg(x.id) into waiting from (
    select m.id from {schema}.message m where m.id = any(old.ids) and m.lease_until < now() for update skip locked) x;
  if waiting is null and old.until > clock_timestamp() or waiting is not null and not replaces then
    return array['kept', old.message_id];
  end if;
  if waiting is not null then
    update {schema}.message m set key = message_key, headers = headers_, body = body_, priority = case when priority_ = 0 and priority >= 1073741824 then priority else priority_ end,
      run_at = due, attempt = 0, recovered = 0
    where m.id = any(waiting);
  end if;
  with stored as (
    insert into {schema}.message (consumer, run_at, priority, message_id, key, headers, body)
    select c.id, due, coalesce(nullif(priority_, 0), c.usual_priority), case when waiting is null then id_ else old.message_id end,
      message_key, headers_, body_
    from {schema}.consumer c where c.queue = queue_
      and c.id <> all(array(select m.consumer from {schema}.message m where m.id = any(waiting)))
    returning id)
  select array_agg(s.id) into added from stored s;
  update {schema}.unique_key u set ids = coalesce(waiting, '{}') || coalesce(added, '{}'),
    message_id = case when waiting is null then id_ else old.message_id end,
    until = case when keep_for > 0 then clock_timestamp() + keep_for * interval '1 s' else '-infinity' end
  where u.queue = queue_ and u.key = key_;
  return case when waiting is null then array['new', id_] else array['replaced', old.message_id] end;
end $body$;
comment on function {schema}.publish_unique is
  'Publishes a message unless one with this key waits, which is kept or replaced. Returns what was done, and the id.';
"""  # noqa: E501 - the text of a migration never changes

UNIQUE: Final = Part(
    "unique",
    (
        Migration(1, "unique messages", 1, _TABLE + _FUNCTION),
        Migration(2, "unique messages in fair queues", 1, _FAIR),
        Migration(3, "unique messages for each group", 1, REQUESTS_SQL),
        Migration(4, "commits wake subscribers", 1, WAKING_SQL),
        Migration(5, "advisory locks hold messages", 1, SEES_LOCKS_SQL),
        Migration(6, "a replacement names the replaced messages", 1, NAMING_SQL),
        Migration(7, "a replacement frees the key and has its own age", 1, FREEING_SQL),
    ),
)


# $1 queue, $2 message id or null, $3 unique key or null. The rows of a waiting message. Without a key, the queue's part
# of both partial indexes is read.
_CHOSEN = """
array(select m.id from {schema}.message m where m.lease_until < now() and m.id = any(array(
    select unnest(u.ids) from {schema}.unique_key u where u.queue = $1::text and u.key = $3::text
    union all
    select r.id from {schema}.consumer c join {schema}.message r on r.consumer = c.id and r.run_at is null
      where $3::text is null and c.queue = $1 and r.message_id = $2::text
    union all
    select r.id from {schema}.consumer c join {schema}.message r on r.consumer = c.id and r.run_at is not null
      where $3::text is null and c.queue = $1 and r.message_id = $2::text))
  and pg_try_advisory_xact_lock_shared({lock}) for update skip locked)""".replace("{lock}", ROW_LOCK_SQL.format(q="m"))

# A hold is ended and not deleted, because its end makes the claims go back to the rows that they have passed over.
CANCEL_SQL: Final = f"""
with gone as (delete from {{schema}}.message where id = any({_CHOSEN})
  returning id, priority, consumer, key, run_at, attempt, headers),
freed as (update {{schema}}.held_key h set until = now() from gone m where {HOLDS_KEY_SQL}),
forgotten as (
  delete from {{schema}}.unique_key where queue = $1::text and key = (
    select u.key from {{schema}}.unique_key u where u.queue = $1::text and u.key = $3::text
      and exists (select from gone) for update skip locked)),
ended as (
  update {{schema}}.unique_key set until = '-infinity' where queue = $1::text and key = any(array(
    select u.key from {{schema}}.unique_key u where $3::text is null and u.queue = $1::text and u.message_id = $2::text
      and exists (select from gone) for update skip locked)))
select count(*) from gone"""

# $4 seconds from now. The retry of a held key keeps its place, and its hold moves.
RESCHEDULE_SQL: Final = f"""
with chosen as materialized (select * from {{schema}}.message where id = any({_CHOSEN})),
held as (
  update {{schema}}.held_key h set until = now() + $4::float8 * interval '1 s' from chosen m where {HOLDS_KEY_SQL}
  returning m.id)
update {{schema}}.message
set run_at = case when $4 > 0 and id not in (select id from held) then now() + $4 * interval '1 s' end
where id = any(array(select id from chosen)) returning id, headers"""
SET_HEADERS_SQL: Final = "update {schema}.message set headers = $2 where id = $1"

MAY_SWEEP_SQL: Final = "select has_table_privilege(to_regclass('{schema}.unique_key'), 'delete')"

# Of a thousand keys behind $1 (queue) and $2 (key), removes those whose messages are gone. Returns the last one if more
# may follow. The ids are compared under the lock, because the snapshot lacks a message that was published meanwhile.
SWEEP_SQL: Final = """
with page as materialized (
  select u.queue, u.key, u.ids, u.until from {schema}.unique_key u where (u.queue, u.key) > ($1::text, $2::text)
  order by u.queue, u.key limit 1000),
finished as materialized (
  select * from page p
  where p.until < now() and (select count(*) from {schema}.message m where m.id = any(p.ids)) = 0),
gone as (
  delete from {schema}.unique_key where ctid = any(array(
    select x.ctid from finished f cross join lateral (
      select u.ctid from {schema}.unique_key u where u.queue = f.queue and u.key = f.key and u.ids = f.ids
      for update skip locked) x)))
select array[queue, key] from page order by queue, key offset 999"""
