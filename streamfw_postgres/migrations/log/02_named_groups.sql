-- title: only named groups get copies

-- See migration 13 of the queues.
create or replace function {schema}.log_store(
  log_ int, ids text[], keys text[], headers_ bytea[], bodies bytea[], delays float8[], tokens text[], once float8,
  out at timestamptz, out repeats int[], out first_ids text[], out first_times timestamptz[]
) language plpgsql set search_path = pg_catalog, pg_temp set enable_seqscan = off set enable_bitmapscan = off set jit = off set plan_cache_mode = force_generic_plan set lock_timeout = '50ms' as $body$
declare
  l {schema}.log := {schema}.log_locked(log_);
  behind boolean := {schema}.log_behind(l.intake);
  ends bigint[];
begin
  if behind then
    perform {schema}.log_admit(log_);
    behind := {schema}.log_behind(l.intake);
  end if;
  at := clock_timestamp();
  if tokens is not null then
    insert into {schema}.log_once as o (log, token, message_id, published_at, until)
    select distinct on (u.token) log_, u.token, u.id, at + u.n * interval '1 us', at + once * interval '1 s'
    from unnest(tokens, ids) with ordinality u (token, id, n) where u.token is not null order by u.token, u.n
    on conflict (log, token) do update
      set message_id = excluded.message_id, published_at = excluded.published_at, until = excluded.until
      where o.until <= at;
    select array_agg(u.n), array_agg(o.message_id), array_agg(o.published_at) into repeats, first_ids, first_times
    from unnest(tokens) with ordinality u (token, n) cross join lateral (
      select * from {schema}.log_once o where (o.log, o.token) >= (log_, u.token) order by o.log, o.token limit 1) o
    where u.token is not null and o.published_at <> at + u.n * interval '1 us';
  end if;
  repeats := coalesce(repeats, array[]::int[]);
  if not behind then
    ends := {schema}.log_ends(l);
    with arriving as (
      select *, at + n * interval '1 us' as published_at
      from unnest(ids, keys, headers_, bodies, delays) with ordinality u (message_id, key, headers, body, delay, n)
      where coalesce(delay, 0) = 0 and n <> all(repeats))
  insert into {schema}.log_record (address, key_hash, published_at, stored_at, log, message_id, key, headers, body)
  select ends[a.part + 1] + row_number() over (partition by a.part order by a.n) - 1,
    coalesce(hashtextextended(a.key, 0) & -32768, 0) | a.part, a.published_at, clock_timestamp(), l.id, a.message_id,
    a.key, a.headers, a.body
  from (select *, (hashtextextended(coalesce(key, message_id), 0) & 32767)::int % cardinality(ends) as part
    from arriving) a;
  end if;
  if behind or delays is not null
    or exists (select from {schema}.consumer c where c.queue = l.name and c.id <> l.intake) then
    insert into {schema}.message (consumer, created_at, run_at, priority, message_id, key, headers, body)
    select c.id, at + u.n * interval '1 us', at + u.n * interval '1 us' + nullif(u.delay, 0) * interval '1 s',
      c.usual_priority, u.message_id, u.key, u.headers, u.body
    from unnest(ids, keys, headers_, bodies, delays) with ordinality u (message_id, key, headers, body, delay, n)
    join {schema}.consumer c on c.queue = l.name and c.grp <> '' and (behind or u.delay > 0 or c.id <> l.intake)
    where u.n <> all(repeats) order by u.n;
  end if;
end $body$;
