-- title: no request is lost to the deadline of a waiting message

-- See `streamfw.contracts.unique` for the rules. Headers are read as text, because `json` refuses a NUL in a value.
create function {schema}.header_seconds(headers bytea, name text) returns numeric
language plpgsql immutable set search_path = pg_catalog, pg_temp as $body$
begin
  return substring(encode(headers, 'escape')
    from '(?:[{,]"' || name || '":|[[]"' || name || '",)"([0-9]+(?:[.][0-9]+)?(?:e-[0-9][0-9]?)?)"');
end $body$;

create function {schema}.renewed_headers(kept bytea, fresh bytea) returns bytea
language plpgsql set search_path = pg_catalog, pg_temp as $body$
declare
  now_ numeric := extract(epoch from clock_timestamp());
  kept_due numeric := coalesce({schema}.header_seconds(kept, 'streamfw-due'), now_);
  fresh_due numeric := coalesce({schema}.header_seconds(fresh, 'streamfw-due'), now_);
  kept_end numeric := kept_due + {schema}.header_seconds(kept, 'streamfw-expires');
  fresh_end numeric := fresh_due + {schema}.header_seconds(fresh, 'streamfw-expires');
  due numeric := greatest(kept_due, least(fresh_due, now_));
  whole text := coalesce(encode(kept, 'escape'), '{}');
  entry text := case when left(whole, 1) = '[' then ',["%s","%s"]' else ',"%s":"%s"' end;
  entries text := rtrim(',' || substr(whole, 2, length(whole) - 2), ',');
begin
  entries := regexp_replace(entries,
    ',"streamfw-(due|expires)":"[-.e0-9]*"|,[[]"streamfw-(due|expires)","[-.e0-9]*"[]]', '', 'g');
  entries := entries || format(entry, 'streamfw-due', due);
  if kept_end is not null and fresh_end is not null then
    entries := entries || format(entry, 'streamfw-expires', greatest(kept_end, fresh_end) - due);
  end if;
  return decode(left(whole, 1) || substr(entries, 2) || right(whole, 1), 'escape');
end $body$;

-- An open transaction must not lock a waiting row, so its commit renews that row. Each request leaves a note in
-- `unique_key`, because a change of the key's own row would fail other requests under repeatable read. The notes for the
-- same rows share their `queue`, and the first trigger applies them all: each update of a row would slow the next one.
alter table {schema}.unique_key add column renewal bytea;
comment on column {schema}.unique_key.renewal is 'The headers of a request whose commit renews ids. Never committed.';

create function {schema}.renew_unique() returns trigger language plpgsql security definer set search_path = pg_catalog, pg_temp set enable_seqscan = off set enable_bitmapscan = off set jit = off as $body$
declare
  requests bytea[];
  request bytea;
  row_id bigint;
  renewed bytea;
begin
  if not exists (select from {schema}.unique_key u where u.queue = new.queue and u.key = new.key) then
    return null;
  end if;
  with notes as (delete from {schema}.unique_key u where u.queue = new.queue returning u.renewal)
  select array_agg(distinct n.renewal) into requests from notes n;
  foreach row_id in array {schema}.waiting_rows(new.ids, false, true) loop
    select m.headers into renewed from {schema}.message m where m.id = row_id;
    foreach request in array requests loop
      renewed := {schema}.renewed_headers(renewed, request);
    end loop;
    update {schema}.message m set headers = renewed where m.id = row_id;
  end loop;
  return null;
end $body$;
revoke execute on function {schema}.renew_unique() from public;
create constraint trigger renew_unique after insert on {schema}.unique_key deferrable initially deferred
  for each row when (new.renewal is not null) execute function {schema}.renew_unique();

create function {schema}.renew_at_commit(ids_ bigint[], headers_ bytea) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $body$
declare
  notes text := format(' renewal %s %s', pg_current_xact_id(), hashtextextended(ids_::text, 0));
begin
  insert into {schema}.unique_key (queue, key, ids, renewal)
  values (notes, gen_random_uuid()::text, ids_, coalesce(headers_, '{}'));
end $body$;

create or replace function {schema}.place_unique(
  queue_ text, key_ text, if_waiting text, keep_for float8, id_ text, message_key text, headers_ bytea, body_ bytea,
  priority_ int, delay float8, alone boolean
) returns text[] language plpgsql security definer set search_path = pg_catalog, pg_temp set enable_seqscan = off set enable_bitmapscan = off set jit = off as $body$
declare
  known {schema}.unique_key;
  replaces boolean := if_waiting = 'replace';
  waiting bigint[] := '{}';
  expired bigint[];
  served int[];
  added bigint[];
  doubles bigint[];
  how text;
  gone text[] := '{}';
begin
  if not has_table_privilege(
    coalesce(nullif(current_setting('role'), 'none'), session_user), '{schema}.message', 'insert'
  ) then
    raise insufficient_privilege using message = 'permission denied for table message';
  end if;
  if alone then
    perform set_config('lock_timeout', '5ms', true);
  end if;
  if not exists (select from {schema}.consumer c where c.queue = queue_) then
    perform {schema}.ensure_queue(queue_);
  end if;
  loop
    select * into known from {schema}.unique_key u where u.queue = queue_ and u.key = key_ for update;
    exit when found;
    insert into {schema}.unique_key (queue, key) values (queue_, key_) on conflict do nothing;
  end loop;
  if known.pending is not null then
    if not replaces then
      perform {schema}.renew_at_commit(known.ids || known.pending, headers_);
      return array['kept', known.message_id];
    end if;
    gone := array(select m.message_id from {schema}.message m where m.id = any(known.pending));
    delete from {schema}.message m where m.id = any(known.pending);
  end if;
  known.ids := array(select m.id from {schema}.message m where m.id = any(known.ids));
  if known.ids <> '{}' then
    waiting := {schema}.waiting_rows(known.ids, replaces, alone);
  end if;
  if not replaces and waiting <> '{}' then
    expired := array(select m.id from {schema}.message m where m.id = any(waiting)
      and {schema}.header_seconds(m.headers, 'streamfw-due') + {schema}.header_seconds(m.headers, 'streamfw-expires')
        < extract(epoch from clock_timestamp()));
    if expired <> '{}' then
      waiting := array(select unnest(waiting) except select unnest(expired));
      known.ids := array(select unnest(known.ids) except select unnest(expired));
      if cardinality(expired) >= (select count(*) from {schema}.consumer c where c.queue = queue_) then
        known.until := '-infinity';
      end if;
    end if;
    if alone then
      update {schema}.message m
      set created_at = m.created_at + interval '1 microsecond', headers = {schema}.renewed_headers(m.headers, headers_)
      where m.id = any(waiting);
    else
      perform {schema}.renew_at_commit(waiting, headers_);
    end if;
  end if;
  served := array(select m.consumer from {schema}.message m where m.id = any(waiting));
  if replaces and (waiting <> '{}' or known.pending is not null) then
    how := 'replaced';
    gone := array(select unnest(gone) union
      select m.message_id from {schema}.message m where m.id = any(waiting));
  elsif known.until > clock_timestamp() then
    return array['kept', known.message_id];
  elsif exists (select from {schema}.consumer c where c.queue = queue_ and c.id <> all(served)) then
    how := 'new';
  else
    how := 'kept';
  end if;
  if how = 'kept' and (alone or if_waiting = 'reject') then
    return array[how, known.message_id];
  end if;
  with stored as (
    insert into {schema}.message (consumer, run_at, priority, message_id, key, headers, body, wakes)
    select c.id, case when delay > 0 then clock_timestamp() + delay * interval '1 s' end,
      coalesce(nullif(priority_, 0), c.usual_priority), id_, message_key, headers_, body_, not alone
    from {schema}.consumer c where c.queue = queue_ returning id, consumer)
  select array_agg(s.id) filter (where s.consumer <> all(served)),
    array_agg(s.id) filter (where s.consumer = any(served))
  into added, doubles from stored s;
  if how <> 'kept' then
    known.message_id := id_;
    known.until := case when keep_for > 0 then clock_timestamp() + keep_for * interval '1 s' else '-infinity' end;
  end if;
  update {schema}.unique_key u set ids = known.ids || added, pending = doubles, replacing = replaces,
    replaced = case when replaces and doubles is not null then waiting end,
    message_id = known.message_id, until = known.until
  where u.queue = queue_ and u.key = key_;
  return array[how, known.message_id] || gone;
end $body$;
