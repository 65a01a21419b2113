-- title: reserved permits
--
-- `rates.store` explains how permits are reserved.

alter table {schema}.member add column reserved int, add column total int;
comment on column {schema}.member.reserved is
  'Not null: the row only reserves so many permits, and is no member. 0: its process waits for one.';
comment on column {schema}.member.total is 'The number of permits that this member divides with the others.';
create or replace function {schema}.share_keys(
  consumer_ int, token_ bigint, lease_ float8, kept_ bigint, limit_ int, used_ int,
  out mine bigint, out fair int, out allowed int, out fairly_allowed int, out again float8
) returns setof record language plpgsql set search_path = pg_catalog, pg_temp as $body$
declare
  old record;
  at timestamptz;
  members int;
  earlier int;
  free bigint;
  taken int;
  divided int;
  joined timestamptz;
begin
  select c.owner_token, c.owner_until into old from {schema}.consumer c where c.id = consumer_ for no key update;
  if not found then
    return;
  end if;
  at := clock_timestamp();
  if old.owner_token > 0 and old.owner_until > at then
    delete from {schema}.member m where m.consumer = consumer_;
    return next;
    return;
  end if;
  delete from {schema}.member m where m.consumer = consumer_ and m.token = any(array(
    select o.token from {schema}.member o where o.consumer = consumer_ and o.until < at and o.token <> token_
    for update skip locked));
  update {schema}.member m set until = at + lease_ * interval '1 s', shards = m.shards & kept_,
    permits = least(m.permits, used_), total = limit_
  where m.consumer = consumer_ and m.token = token_ returning m.shards, m.permits, m.since into mine, allowed, joined;
  if not found then
    if kept_ <> 0 then
      return next;
      return;
    end if;
    insert into {schema}.member (consumer, token, total, until)
    values (consumer_, token_, limit_, at + lease_ * interval '1 s')
    returning since into joined;
    mine := 0;
    allowed := 0;
  end if;
  update {schema}.consumer c set owner_token = -1, owner_until = greatest(c.owner_until, at + lease_ * interval '1 s')
  where c.id = consumer_;
  -- Whoever came first has what cannot be divided, so a new member takes as little as possible.
  select count(*) filter (where m.reserved is null),
    count(*) filter (where m.reserved is null and (m.since, m.token) < (joined, token_)),
    min(m.total), ~coalesce(bit_or(m.shards), 0),
    coalesce(sum(m.permits), 0)
  into members, earlier, divided, free, taken from {schema}.member m where m.consumer = consumer_;
  -- With fewer permits than members, the last ones stand by.
  members := least(members, coalesce(limit_, divided, members));
  limit_ := coalesce(limit_, 0);
  fair := case when earlier < members then 60 / members + (earlier < 60 % members)::int else 0 end;
  fairly_allowed := case when earlier < members then limit_ / members + (earlier < limit_ % members)::int else 0 end;
  allowed := allowed + greatest(0, least(fairly_allowed - allowed, limit_ - taken));
  for shard in 0..59 loop
    exit when bit_count(mine::bit(64)) >= fair;
    if free & (1::bigint << shard) <> 0 then
      mine := mine | (1::bigint << shard);
    end if;
  end loop;
  update {schema}.member m set shards = mine, permits = allowed
  where m.consumer = consumer_ and m.token = token_ and (m.shards, m.permits) <> (mine, allowed);
  again := (select extract(epoch from min(m.until) - at) from {schema}.member m
    where m.consumer = consumer_ and m.token <> token_ and m.reserved is distinct from 0);
  return next;
end $body$;

-- An expired row of a member counts until `share_keys` removes it, because the member may still renew it. If the group
-- was removed, no rows of other processes are left to count, so permits are granted up to the limit and nothing is
-- stored.
create function {schema}.reserve_permits(
  queue_ text, grp_ text, token_ bigint, limit_ bigint, parts bigint, used bigint, wanted bigint, lasts float8,
  waits float8, out granted bigint, out exhausted boolean, out awaited boolean
) language plpgsql set search_path = pg_catalog, pg_temp as $body$
declare
  consumer_ int;
  at timestamptz;
  taken bigint;
  held bigint;
begin
  select c.id into consumer_ from {schema}.consumer c where c.queue = queue_ and c.grp = grp_ for no key update;
  at := clock_timestamp();
  select coalesce(sum(coalesce(m.reserved, m.permits * limit_ / parts)), 0), coalesce(bool_or(m.reserved = 0), false)
  into taken, awaited from {schema}.member m
  where m.consumer = consumer_ and m.token <> token_ and (m.reserved is null or m.until > at);
  granted := greatest(0, least(wanted, limit_ - used - taken));
  exhausted := taken > 0 and limit_ - used - taken <= wanted;
  held := used + granted;
  if consumer_ is null or held + wanted = 0 then
    delete from {schema}.member m where m.consumer = consumer_ and m.token = token_;
    return;
  end if;
  insert into {schema}.member (consumer, token, until, permits, reserved)
  values (consumer_, token_, at + case when held > 0 then lasts else waits end * interval '1 s',
    (held * parts + limit_ - 1) / limit_, held)
  on conflict (consumer, token) do update
  set until = excluded.until, permits = excluded.permits, reserved = excluded.reserved;
end $body$;
comment on function {schema}.reserve_permits is
  'Replaces the permits of a process with those that it uses, and as many wanted ones as the limit allows.';
