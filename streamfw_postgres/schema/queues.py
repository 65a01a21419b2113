"""The tables of the queues, and the functions that publish from SQL."""

from __future__ import annotations

from typing import Final

from .fair import FAIR_SQL, LATER_TURNS_SQL
from .members import MEMBERS_SQL
from .migrations import Migration, Part
from .order import ORDER_SQL
from .publish_time import PUBLISH_TIME_SQL
from .reserved import RESERVED_SQL, RESERVED_VERSION
from .wake_gate import GATE_SQL
from .wake_owners import OWNERS_SQL
from .wakes import WAKES_SQL

__all__ = ["QUEUES"]

# The columns that a claim changes have a fixed width, are not null, and are in no index or predicate. The fill factor
# leaves room for a second version of each row. So every claim is a HOT update, which halves the server's CPU and WAL.
# autovacuum runs after a fixed number of changes, not after a share of the table, because the size of a queue's table
# says nothing about its changes.
_MESSAGE = """
create table {schema}.message (
  id bigint generated always as identity primary key,
  created_at timestamptz not null default now(),
  run_at timestamptz,
  lease_until timestamptz not null default '-infinity',
  token bigint not null default 0,
  consumer int not null,
  priority int not null default 0,
  attempt int not null default 0,
  recovered int not null default 0,
  message_id text not null,
  key text,
  headers bytea,
  body bytea not null
) with (
  fillfactor = 50,
  autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 5000,
  autovacuum_vacuum_insert_scale_factor = 0.2, autovacuum_vacuum_insert_threshold = 100000,
  autovacuum_analyze_scale_factor = 0.2, autovacuum_analyze_threshold = 5000,
  autovacuum_vacuum_cost_delay = 1
);
create index message_ready on {schema}.message (consumer, priority, id) where run_at is null;
create index message_due on {schema}.message (consumer, run_at) where run_at is not null;
comment on table {schema}.message is
  'One row a message and group. run_at null: ready. A row is in work while lease_until is in the future.';
comment on column {schema}.message.token is 'Whose lease it is: settling needs it. 0: nobody''s.';
comment on column {schema}.message.recovered is
  'How often a lease ended without a settlement. From 100: it was alone in its process then; from 1000: and survived.';
"""

_CONSUMER = """
create table {schema}.consumer (
  id int generated always as identity primary key,
  queue text not null,
  grp text not null,
  owner_token bigint not null default 0,
  owner_until timestamptz not null default '-infinity',
  created_at timestamptz not null default now(),
  unique (queue, grp)
) with (fillfactor = 50);
comment on table {schema}.consumer is
  'One row a queue and group. The group '''' holds what was published before any group; the first one takes it over.';
"""

# In plpgsql, because each statement sees everything that was committed before it. After waiting for the lock, we must
# see what the other session did.
_FUNCTIONS = """
create function {schema}.ensure_queue(queue_ text) returns void language plpgsql as $body$
begin
  perform pg_advisory_xact_lock(hashtextextended(queue_, 7377));
  if not exists (select from {schema}.consumer c where c.queue = queue_) then
    insert into {schema}.consumer (queue, grp) values (queue_, '') on conflict do nothing;
  end if;
end $body$;
comment on function {schema}.ensure_queue(text) is 'Makes a queue known, so that what is published to it is kept.';

create function {schema}.register_group(queue_ text, grp_ text) returns int language plpgsql as $body$
declare
  found_id int;
begin
  if grp_ = '' then
    raise exception 'a group needs a name' using errcode = '22023';
  end if;
  perform pg_advisory_xact_lock(hashtextextended(queue_, 7377));
  select c.id into found_id from {schema}.consumer c where c.queue = queue_ and c.grp = grp_;
  if found_id is null then
    update {schema}.consumer c set grp = grp_ where c.queue = queue_ and c.grp = '' returning c.id into found_id;
  end if;
  if found_id is null then
    insert into {schema}.consumer (queue, grp) values (queue_, grp_) returning id into found_id;
  end if;
  return found_id;
end $body$;
comment on function {schema}.register_group(text, text) is
  'Registers a group of a queue and returns its id. The first one takes over what was published before it.';

create function {schema}.remove_group(queue_ text, grp_ text) returns bigint language plpgsql as $body$
declare
  gone bigint := 0;
  old_id int;
begin
  perform pg_advisory_xact_lock(hashtextextended(queue_, 7377));
  select c.id into old_id from {schema}.consumer c where c.queue = queue_ and c.grp = grp_;
  if old_id is null then
    return null;
  end if;
  if (select count(*) from {schema}.consumer c where c.queue = queue_) = 1 then
    update {schema}.consumer c set grp = '', owner_token = 0, owner_until = '-infinity' where c.id = old_id;
  else
    delete from {schema}.consumer c where c.id = old_id;
  end if;
  delete from {schema}.message m where m.consumer = old_id;
  get diagnostics gone = row_count;
  return gone;
end $body$;
comment on function {schema}.remove_group(text, text) is
  'Forgets a group that nobody runs any more, with its messages; returns how many (null: there is no such group). '
  'A queue that loses its last group keeps what is published from then on for the next one.';

create function {schema}.publish(
  queue text, body bytea, key text default null, headers jsonb default null, message_id text default null,
  delay interval default null, priority int default 0
) returns text language plpgsql as $body$
declare
  new_id text := coalesce(publish.message_id, gen_random_uuid()::text);
begin
  if exists (select from jsonb_each(coalesce(publish.headers, '{}')) h where jsonb_typeof(h.value) <> 'string') then
    raise exception 'headers: an object of text values is needed, not %', publish.headers using errcode = '22023';
  end if;
  if not exists (select from {schema}.consumer c where c.queue = publish.queue) then
    perform {schema}.ensure_queue(publish.queue);
  end if;
  insert into {schema}.message (consumer, run_at, priority, message_id, key, headers, body)
  select c.id, case when publish.delay > interval '0' then now() + publish.delay end, publish.priority, new_id,
    publish.key, convert_to(publish.headers::text, 'UTF8'), publish.body
  from {schema}.consumer c where c.queue = publish.queue;
  return new_id;
end $body$;
comment on function {schema}.publish(text, bytea, text, jsonb, text, interval, int) is
  'Publishes from SQL, in the caller''s transaction, and returns the message id. Subscribers see it within their poll '
  '(a second or so). Example: select streamfw.publish(''orders'', convert_to(''{"id": 1}'', ''UTF8''), key => ''42'').';
"""

# The table is small, and all its rows change all the time.
_JOURNAL = """
create table {schema}.claim_journal (
  consumer int not null,
  token bigint not null,
  xid xid8 not null,
  ids bigint[] not null,
  primary key (consumer, token)
) with (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 1000, autovacuum_vacuum_cost_delay = 0);
comment on table {schema}.claim_journal is
  'One row a claim by row locks in progress: its transaction and the messages it holds. One whose transaction has ended
was abandoned; the next look at the queue counts a delivery for its messages and removes it.';
"""

# A caller's search_path decides which functions and operators an unqualified name means, also inside functions.
# remove_group reads the two partial indexes, because otherwise it would scan all messages of all queues.
_SAFE_FUNCTIONS = """
alter function {schema}.ensure_queue(text) set search_path = pg_catalog, pg_temp;
alter function {schema}.register_group(text, text) set search_path = pg_catalog, pg_temp;
alter function {schema}.publish(text, bytea, text, jsonb, text, interval, int) set search_path = pg_catalog, pg_temp;

create or replace function {schema}.remove_group(queue_ text, grp_ text) returns bigint language plpgsql
set search_path = pg_catalog, pg_temp set enable_seqscan = off set enable_bitmapscan = off as $body$
declare
  ready bigint := 0;
  waiting bigint := 0;
  old_id int;
begin
  perform pg_advisory_xact_lock(hashtextextended(queue_, 7377));
  select c.id into old_id from {schema}.consumer c where c.queue = queue_ and c.grp = grp_;
  if old_id is null then
    return null;
  end if;
  if (select count(*) from {schema}.consumer c where c.queue = queue_) = 1 then
    update {schema}.consumer c set grp = '', owner_token = 0, owner_until = '-infinity' where c.id = old_id;
  else
    delete from {schema}.consumer c where c.id = old_id;
  end if;
  delete from {schema}.message m where m.consumer = old_id and m.run_at is null;
  get diagnostics ready = row_count;
  delete from {schema}.message m where m.consumer = old_id and m.run_at is not null;
  get diagnostics waiting = row_count;
  return ready + waiting;
end $body$;
"""

# Null: not since this column exists.
_SEEN = """
alter table {schema}.consumer add column seen_at timestamptz;
comment on column {schema}.consumer.seen_at is 'When a process last read this group, to the minute.';

create or replace function {schema}.register_group(queue_ text, grp_ text) returns int language plpgsql
set search_path = pg_catalog, pg_temp as $body$
declare
  found_id int;
begin
  if grp_ = '' then
    raise exception 'a group needs a name' using errcode = '22023';
  end if;
  perform pg_advisory_xact_lock(hashtextextended(queue_, 7377));
  update {schema}.consumer c set seen_at = now() where c.queue = queue_ and c.grp = grp_ returning c.id into found_id;
  if found_id is null then
    update {schema}.consumer c set grp = grp_, seen_at = now() where c.queue = queue_ and c.grp = ''
    returning c.id into found_id;
  end if;
  if found_id is null then
    insert into {schema}.consumer (queue, grp, seen_at) values (queue_, grp_, now()) returning id into found_id;
  end if;
  return found_id;
end $body$;
"""

_PAUSED = """
alter table {schema}.consumer add column paused_at timestamptz;
comment on column {schema}.consumer.paused_at is
  'Since when no process claims messages of this group. Null: not paused.';
"""

QUEUES: Final = Part(
    "queues",
    (
        Migration(1, "queues, groups and messages", 1, _CONSUMER + _MESSAGE + _FUNCTIONS),
        Migration(2, "the journal of claims by row locks", 1, _JOURNAL),
        Migration(3, "functions with a search_path of their own", 1, _SAFE_FUNCTIONS),
        Migration(4, "the members of ordered and limited subscriptions", 1, MEMBERS_SQL + _SEEN),
        Migration(5, "paused groups and fair queues", 1, _PAUSED + FAIR_SQL),
        Migration(6, "late commits, held keys, and turns for waiting messages", 1, ORDER_SQL + LATER_TURNS_SQL),
        Migration(7, "commits wake subscribers", 1, WAKES_SQL),
        Migration(8, "no trigger in a crowd of commits", 1, GATE_SQL),
        Migration(9, "a message wakes the owner of its key", 1, OWNERS_SQL),
        Migration(10, "age and delay count from the publish", 1, PUBLISH_TIME_SQL),
        Migration(RESERVED_VERSION, "reserved permits", 1, RESERVED_SQL),
    ),
)
