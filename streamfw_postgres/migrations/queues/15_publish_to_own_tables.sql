-- title: the function publish refuses the name of an own table

create or replace function {schema}.publish(
  queue text, body bytea, key text default null, headers jsonb default null, message_id text default null,
  delay interval default null, priority int default 0
) returns text language plpgsql set search_path = pg_catalog, pg_temp as $body$
declare
  called_at timestamptz := clock_timestamp();
  new_id text := coalesce(publish.message_id, gen_random_uuid()::text);
  own_table text;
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
  select c.own_table into own_table from {schema}.consumer c where c.queue = publish.queue and c.grp = '';
  if own_table is not null then
    raise exception 'the subscriber of % reads the table %: insert a row there. If no subscriber reads that table any '
      'more, run `streamfw forget %`', quote_literal(publish.queue), own_table, publish.queue using errcode = '22023';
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
