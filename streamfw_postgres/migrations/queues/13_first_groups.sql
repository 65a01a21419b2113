-- title: first groups during open transactions, and late sequences
--
-- A queue without named groups keeps its messages under the empty group. An app with several groups copies them when it
-- starts, and must not miss those that are not committed yet. So whoever stores a message for the empty group holds a
-- shared lock, for which the copy waits. It is not the lock of `register_group`, because a single group copies nothing.
--
-- Under repeatable read, a transaction cannot see groups that are newer than its snapshot. But an insert with
-- `on conflict do nothing` raises a serialization failure if it meets a row that the snapshot does not show. That needs
-- no right to update, which a role that only publishes lacks.
--
-- An empty group beside named ones is a *stray*, which earlier schemas could get from such a transaction. Its rows may
-- have been handled already, so they stay until the operator removes them.

alter table {schema}.consumer add column founder boolean not null default false;
comment on column {schema}.consumer.founder is
  'True in one row of each queue, so that a transaction with an old snapshot cannot create the queue again.';
update {schema}.consumer set founder = true where id in (select min(id) from {schema}.consumer group by queue);
create unique index consumer_founder on {schema}.consumer (queue) where founder;

create or replace function {schema}.ensure_queue(queue_ text) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $body$
begin
  perform pg_advisory_xact_lock(hashtextextended(queue_, 7377));
  if not exists (select from {schema}.consumer c where c.queue = queue_) then
    insert into {schema}.consumer (queue, grp, founder) values (queue_, '', true) on conflict do nothing;
  end if;
end $body$;

create function {schema}.first_groups(queue_ text) returns table (id int, usual_priority int)
language plpgsql strict rows 1 set search_path = pg_catalog, pg_temp as $body$
begin
  if not exists (select from {schema}.consumer c where c.queue = queue_) then
    return;
  end if;
  perform pg_advisory_xact_lock_shared(hashtextextended(queue_, 7380));
  return query select c.id, c.usual_priority from {schema}.consumer c where c.queue = queue_ and c.grp <> '';
  if found then
    return;
  end if;
  -- Without a condition on the name, because a single group may have taken over the row since the last statement.
  return query select c.id, c.usual_priority from {schema}.consumer c where c.queue = queue_;
  if current_setting('transaction_isolation') in ('repeatable read', 'serializable') then
    insert into {schema}.consumer (id, queue, grp) overriding system value
    select c.id, c.queue, c.grp from {schema}.consumer c where c.queue = queue_ on conflict do nothing;
    if found then
      raise serialization_failure using message = format('could not serialize access: queue %L was removed', queue_);
    end if;
  end if;
end $body$;
comment on function {schema}.first_groups(text) is
  'The groups that get a message, for a statement that has found no named one. Several groups start after the commit.';
grant execute on function {schema}.first_groups(text) to public;

create or replace function {schema}.register_group(queue_ text, grp_ text) returns int language plpgsql
set search_path = pg_catalog, pg_temp as $body$
declare
  found_id int;
begin
  if grp_ = '' then
    raise exception 'a group needs a name' using errcode = '22023';
  end if;
  perform {schema}.ensure_queue(queue_);
  update {schema}.consumer c set seen_at = now() where c.queue = queue_ and c.grp = grp_ returning c.id into found_id;
  if found_id is not null then
    return found_id;
  end if;
  if exists (select from {schema}.consumer c where c.queue = queue_ and c.grp <> '') then
    insert into {schema}.consumer (queue, grp, seen_at) values (queue_, grp_, now()) returning id into found_id;
  else
    update {schema}.consumer c set grp = grp_, seen_at = now() where c.queue = queue_ returning c.id into found_id;
  end if;
  return found_id;
end $body$;

create or replace function {schema}.remove_group(queue_ text, grp_ text) returns bigint language plpgsql
set search_path = pg_catalog, pg_temp set enable_seqscan = off set enable_bitmapscan = off as $body$
declare
  ready bigint := 0;
  waiting bigint := 0;
  old record;
  heir record;
begin
  perform pg_advisory_xact_lock(hashtextextended(queue_, 7377));
  select c.id, c.founder into old from {schema}.consumer c where c.queue = queue_ and c.grp = grp_;
  if not found then
    return null;
  end if;
  select c.id, c.grp into heir from {schema}.consumer c where c.queue = queue_ and c.id <> old.id
  order by c.grp desc limit 1;
  if not found then
    update {schema}.consumer c set grp = '', owner_token = 0, owner_until = '-infinity' where c.id = old.id;
  elsif heir.grp = '' then
    raise exception 'the next group of % would get the messages of its entry (no group), which may have been handled. '
      'Remove that entry first, with `streamfw forget % --group ''''`', quote_literal(queue_), quote_literal(queue_)
      using errcode = '22023';
  else
    delete from {schema}.consumer c where c.id = old.id;
    update {schema}.consumer c set founder = true where c.id = heir.id and old.founder;
  end if;
  delete from {schema}.message m where m.consumer = old.id and m.run_at is null;
  get diagnostics ready = row_count;
  delete from {schema}.message m where m.consumer = old.id and m.run_at is not null;
  get diagnostics waiting = row_count;
  return ready + waiting;
end $body$;

create or replace function {schema}.publish(
  queue text, body bytea, key text default null, headers jsonb default null, message_id text default null,
  delay interval default null, priority int default 0
) returns text language plpgsql set search_path = pg_catalog, pg_temp as $body$
declare
  called_at timestamptz := clock_timestamp();
  new_id text := coalesce(publish.message_id, gen_random_uuid()::text);
begin
  if publish.headers is not null then
    if exists (select from jsonb_each(publish.headers) h where jsonb_typeof(h.value) <> 'string') then
      raise exception 'headers: an object of text values is needed, not %', publish.headers using errcode = '22023';
    end if;
  end if;
  if publish.priority >= 1073741824 then
    raise exception 'priority: less than 1073741824 is needed, not %', publish.priority using errcode = '22023';
  end if;
  insert into {schema}.message (consumer, created_at,
    run_at, priority, message_id, key, headers, body, wakes, wakes_owner)
  select c.id, called_at, case when publish.delay > interval '0' then called_at + publish.delay end,
    coalesce(nullif(publish.priority, 0), c.usual_priority), new_id, publish.key,
    convert_to(publish.headers::text, 'UTF8'), publish.body, {schema}.must_wake(c.id), true
  from {schema}.consumer c where c.queue = publish.queue and c.grp <> '';
  if found then
    return new_id;
  end if;
  if not exists (select from {schema}.consumer c where c.queue = publish.queue) then
    perform {schema}.ensure_queue(publish.queue);
  end if;
  insert into {schema}.message (consumer, created_at,
    run_at, priority, message_id, key, headers, body, wakes, wakes_owner)
  select c.id, called_at, case when publish.delay > interval '0' then called_at + publish.delay end,
    coalesce(nullif(publish.priority, 0), c.usual_priority), new_id, publish.key,
    convert_to(publish.headers::text, 'UTF8'), publish.body, {schema}.must_wake(c.id), true
  from {schema}.first_groups(publish.queue) c;
  return new_id;
end $body$;

-- Logical replication copies rows, but no sequences. With the owner's rights, so that a role that only publishes can
-- ask too. A table that is missing, or locked as by `vacuum full`, is left out.
create function {schema}.late_sequences() returns table (name text, next_id bigint, highest_id bigint)
language plpgsql security definer set search_path = pg_catalog, pg_temp set lock_timeout = '200ms' as $body$
declare
  table_name text;
  is_used boolean;
begin
  foreach table_name in array array[
    '{schema}.consumer', '{schema}.journal', '{schema}.log', '{schema}.message'
  ] loop
    continue when to_regclass(table_name) is null;
    begin
      name := pg_get_serial_sequence(table_name, 'id');
      -- The sequence is read after the snapshot was taken, so a concurrent publish cannot make it look behind.
      execute format('select (select max(id) from %s), last_value + is_called::int, is_called from %s',
        table_name, name)
      into highest_id, next_id, is_used;
      -- A unique key still lists the ids of finished messages, and would take a new message for its own.
      if not is_used and table_name = '{schema}.message' and to_regclass('{schema}.unique_key') is not null then
        highest_id := greatest(highest_id, (select max(i) from {schema}.unique_key u, unnest(u.ids) i));
      end if;
      if next_id <= highest_id then
        return next;
      end if;
    exception when lock_not_available or insufficient_privilege then
      continue;
    end;
  end loop;
end $body$;
comment on function {schema}.late_sequences() is 'The sequences whose next id is not above the ids that are in use.';
grant execute on function {schema}.late_sequences() to public;
