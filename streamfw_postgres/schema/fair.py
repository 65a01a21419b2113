"""Fair queues: each key gets the same share, however many messages it has waiting.

Theory of operation
    Start-time fair queueing. A message gets a *turn* when it is published: one more than the last waiting message of
    its key, and at least one more than the turn that is being handled (`consumer.fair_time`). Messages are handled by
    turn, so each key has one message per turn. A key with a long backlog has many later turns, and a key that begins
    now comes next.

    The turn is stored as the priority, above those that publishers may use. So claims read the same index as for other
    queues, in the same way. A message with a priority of its own comes before all turns.

    A trigger finds the turn, because it sees the rows that the same statement has already inserted. It does not run for
    other queues. It reads only the messages behind the current turn, so it does not walk over finished ones.

    A delayed message gets its turn when it is due. Messages from before the queue was fair get theirs in the commit
    that makes it fair.

    Publishers do not lock anything. Two that publish for the same key at the same moment may use a turn twice.
"""

from __future__ import annotations

from typing import Final

__all__ = [
    "FAIR_SQL",
    "FIRST_TURN",
    "JOIN_TURNS_SQL",
    "LATER_TURNS_SQL",
    "MAKE_FAIR_SQL",
    "MOVE_TURN_SQL",
    "RESTART_TURNS_SQL",
    "USUAL_SQL",
]

FIRST_TURN: Final = 2**30
"""Priorities from here on are turns. A message with exactly this one gets its turn from the trigger."""
LAST_TURN: Final = 2**31 - 1

FAIR_SQL: Final = f"""
alter table {{schema}}.consumer add column usual_priority int not null default 0,
  add column fair_time int not null default {FIRST_TURN};
comment on column {{schema}}.consumer.usual_priority is
  'Priority of messages that were published without one. {FIRST_TURN}: the queue is fair, and they get a turn.';
comment on column {{schema}}.consumer.fair_time is 'The turn of the messages that were claimed last, to the second.';
create index message_turn on {{schema}}.message (consumer, (coalesce(key, '')), priority)
  where priority >= {FIRST_TURN};

create function {{schema}}.find_turn() returns trigger language plpgsql set search_path = pg_catalog, pg_temp as $body$
declare
  now_at int := (select c.fair_time from {{schema}}.consumer c where c.id = new.consumer);
begin
  new.priority := 1 + least({LAST_TURN - 1}, coalesce((
    select m.priority from {{schema}}.message m
    where m.consumer = new.consumer and coalesce(m.key, '') = coalesce(new.key, '')
      and m.priority >= {FIRST_TURN} and m.priority > now_at
    order by m.priority desc limit 1), now_at));
  return new;
end $body$;
create trigger find_turn before insert on {{schema}}.message for each row when (new.priority = {FIRST_TURN})
  execute function {{schema}}.find_turn();

create or replace function {{schema}}.publish(
  queue text, body bytea, key text default null, headers jsonb default null, message_id text default null,
  delay interval default null, priority int default 0
) returns text language plpgsql set search_path = pg_catalog, pg_temp as $body$
declare
  new_id text := coalesce(publish.message_id, gen_random_uuid()::text);
begin
  if exists (select from jsonb_each(coalesce(publish.headers, '{{}}')) h where jsonb_typeof(h.value) <> 'string') then
    raise exception 'headers: an object of text values is needed, not %', publish.headers using errcode = '22023';
  end if;
  if publish.priority >= {FIRST_TURN} then
    raise exception 'priority: less than {FIRST_TURN} is needed, not %', publish.priority using errcode = '22023';
  end if;
  if not exists (select from {{schema}}.consumer c where c.queue = publish.queue) then
    perform {{schema}}.ensure_queue(publish.queue);
  end if;
  insert into {{schema}}.message (consumer, run_at, priority, message_id, key, headers, body)
  select c.id, case when publish.delay > interval '0' then now() + publish.delay end,
    coalesce(nullif(publish.priority, 0), c.usual_priority), new_id, publish.key,
    convert_to(publish.headers::text, 'UTF8'), publish.body
  from {{schema}}.consumer c where c.queue = publish.queue;
  return new_id;
end $body$;
"""

# `find_turn` runs with its owner's rights, because a publisher may not read messages. `make_fair` changes the consumer
# last, because members need that row for their renewals.
LATER_TURNS_SQL: Final = f"""
alter table {{schema}}.message add column unsure_turn boolean;
comment on column {{schema}}.message.unsure_turn is
  'Its publisher had an old snapshot, and may have missed earlier turns.';
create or replace function {{schema}}.find_turn() returns trigger language plpgsql security definer
set search_path = pg_catalog, pg_temp as $body$
declare
  now_at int := (select c.fair_time from {{schema}}.consumer c where c.id = new.consumer);
begin
  new.priority := 1 + least({LAST_TURN - 1}, coalesce((
    select m.priority from {{schema}}.message m
    where m.consumer = new.consumer and coalesce(m.key, '') = coalesce(new.key, '')
      and m.priority >= {FIRST_TURN} and m.priority > now_at
    order by m.priority desc limit 1), now_at));
  new.unsure_turn := nullif(current_setting('transaction_isolation') <> 'read committed', false);
  return new;
end $body$;
revoke execute on function {{schema}}.find_turn() from public;
create or replace trigger find_turn before insert or update of run_at on {{schema}}.message for each row
  when (new.priority = {FIRST_TURN} and new.run_at is null) execute function {{schema}}.find_turn();
update {{schema}}.message set priority = {FIRST_TURN}
  where priority > {FIRST_TURN} and run_at is not null and attempt = 0;

create function {{schema}}.make_fair(consumer_ int) returns void language plpgsql
set search_path = pg_catalog, pg_temp set enable_hashjoin = off set enable_mergejoin = off as $body$
declare
  now_at int;
begin
  perform pg_advisory_xact_lock(hashtextextended(consumer_::text, 7378));
  select c.fair_time into now_at from {{schema}}.consumer c where c.id = consumer_ and c.usual_priority = 0;
  if not found then
    return;
  end if;
  with waiting as materialized (
    select q.id, q.key from {{schema}}.message q
    where q.consumer = consumer_ and q.run_at is null and (q.priority = 0 or q.priority >= {FIRST_TURN})
      and q.lease_until < now() for no key update skip locked)
  update {{schema}}.message m set priority = least({LAST_TURN}, now_at + w.place), xid = default
  from (select id, row_number() over (partition by coalesce(key, '') order by id) as place from waiting) w
  where m.id = w.id;
  update {{schema}}.message m set priority = {FIRST_TURN} where m.id = any(array(
    select q.id from {{schema}}.message q where q.consumer = consumer_ and q.run_at is not null and q.priority = 0
    for no key update skip locked));
  update {{schema}}.consumer c set usual_priority = {FIRST_TURN} where c.id = consumer_;
end $body$;
comment on function {{schema}}.make_fair(int) is 'Makes a group fair, and gives turns to the messages that it has.';
"""

# $1 consumer, $2 whether it should be fair. Ends its fairness, or returns true if that has to begin.
USUAL_SQL: Final = """
with plain as (update {schema}.consumer set usual_priority = 0 where id = $1 and usual_priority <> 0 and not $2::bool)
select $2 and usual_priority = 0 from {schema}.consumer where id = $1"""
MAKE_FAIR_SQL: Final = "select {schema}.make_fair($1)"
# $1 ids of claimed rows. Those without a turn, or with an unsure one, move back to the last turn of the earlier rows of
# their key. All unsure turns of a key are checked together, so its backlog is read once. Returns whether any has moved.
JOIN_TURNS_SQL: Final = f"""
with claimed as materialized (
  select id, consumer, key, priority, unsure_turn from {{schema}}.message where id = any($1::bigint[])),
turns as materialized (
  select q.id, q.priority, t.turn from claimed q cross join lateral (
    select e.priority as turn from {{schema}}.message e
    where e.consumer = q.consumer and coalesce(e.key, '') = q.key and e.priority > {FIRST_TURN} and e.id + 0 < q.id
    order by e.priority desc limit 1) t
  where q.priority = 0
  union all
  select t.id, t.priority, t.turn
  from (select consumer, key, min(priority) as priority from claimed where unsure_turn group by 1, 2) q
  cross join lateral (
    select e.id, e.priority, e.unsure_turn, max(e.priority) over (order by e.id + 0) as turn from {{schema}}.message e
    where e.consumer = q.consumer and coalesce(e.key, '') = q.key and e.priority > {FIRST_TURN}
      and e.priority >= q.priority) t
  where t.unsure_turn),
free as materialized (
  select t.* from (select * from turns order by priority, id limit greatest(20000, 2 * cardinality($1))) t
  cross join lateral (select from {{schema}}.message m where m.id = t.id for no key update skip locked) l),
moved as (
  update {{schema}}.message m set priority = t.turn, unsure_turn = null,
    xid = case when t.turn = t.priority then m.xid else pg_current_xact_id() end
  from free t where m.id = t.id)
select exists (select from turns where turn > priority and id = any($1))"""
# $1 consumer, $2 the turn of the messages that were claimed last.
MOVE_TURN_SQL: Final = "update {schema}.consumer set fair_time = $2 where id = $1 and fair_time < $2"
# $1 consumer. Starts again from the first turn, if no message has one.
RESTART_TURNS_SQL: Final = f"""
update {{schema}}.consumer c set fair_time = {FIRST_TURN} where c.id = $1
  and not exists (select from {{schema}}.message m where m.consumer = $1 and m.priority >= {FIRST_TURN})"""
