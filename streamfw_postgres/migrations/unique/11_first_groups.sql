-- title: the first groups get the unique messages of open transactions

-- See `streamfw.contracts.unique` for the rules, and migration 13 of the queues for `first_groups`.
create or replace function {schema}.place_unique(
  queue_ text, key_ text, if_waiting text, keep_for float8, id_ text, message_key text, headers_ bytea, body_ bytea,
  priority_ int, delay float8, alone boolean
) returns text[] language plpgsql security definer set search_path = pg_catalog, pg_temp set enable_seqscan = off set enable_bitmapscan = off set jit = off as $body$
declare
  known {schema}.unique_key;
  replaces boolean := if_waiting = 'replace';
  waiting bigint[] := '{}';
  expired bigint[];
  keeps boolean := false;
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
  if not exists (select from {schema}.consumer c where c.queue = queue_ and c.grp <> '') then
    if not exists (select from {schema}.consumer c where c.queue = queue_) then
      perform {schema}.ensure_queue(queue_);
    end if;
    perform from {schema}.first_groups(queue_);
    keeps := true;
  end if;
  loop
    select * into known from {schema}.unique_key u where u.queue = queue_ and u.key = key_ for update;
    exit when found;
    insert into {schema}.unique_key (queue, key) values (queue_, key_) on conflict do nothing;
  end loop;
  if known.pending is not null then
    if not replaces then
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
      if cardinality(expired)
        >= (select count(*) from {schema}.consumer c where c.queue = queue_ and (c.grp <> '' or keeps)) then
        known.until := '-infinity';
      end if;
    end if;
  end if;
  served := array(select m.consumer from {schema}.message m where m.id = any(waiting));
  if replaces and (waiting <> '{}' or known.pending is not null) then
    how := 'replaced';
    gone := array(select unnest(gone) union
      select m.message_id from {schema}.message m where m.id = any(waiting));
  elsif known.until > clock_timestamp() then
    return array['kept', known.message_id];
  elsif exists (
    select from {schema}.consumer c where c.queue = queue_ and (c.grp <> '' or keeps) and c.id <> all(served)
  ) then
    how := 'new';
  else
    how := 'kept';
  end if;
  if how = 'kept' and (alone or if_waiting = 'reject') then
    update {schema}.message m set created_at = m.created_at + interval '1 microsecond' where alone and m.id = any(waiting);
    return array[how, known.message_id];
  end if;
  with stored as (
    insert into {schema}.message (consumer, run_at, priority, message_id, key, headers, body, wakes)
    select c.id, case when delay > 0 then clock_timestamp() + delay * interval '1 s' end,
      coalesce(nullif(priority_, 0), c.usual_priority), id_, message_key, headers_, body_, not alone
    from {schema}.consumer c where c.queue = queue_ and (c.grp <> '' or keeps) returning id, consumer)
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
