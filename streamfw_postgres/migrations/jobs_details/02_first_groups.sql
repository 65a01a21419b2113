-- title: the first groups get the jobs of open transactions

-- See migration 13 of the queues for `first_groups`.
create or replace function {schema}.publish_job(
  queue_ text, message_id_ text, key_ text, headers_ bytea, body_ bytea, priority_ int, delay_ float8, kept_ boolean,
  id_ text, keep_ float8, history_ bytea
) returns boolean language plpgsql set search_path = pg_catalog, pg_temp as $body$
begin
  for turn in 1..2 loop
    insert into {schema}.message (consumer, run_at, priority, message_id, key, headers, body, wakes, wakes_owner)
    select c.id, case when delay_ > 0 then clock_timestamp() + delay_ * interval '1 s' end,
      coalesce(nullif(priority_, 0), c.usual_priority), message_id_, key_, headers_, body_,
      {schema}.must_wake(c.id), true
    from {schema}.consumer c where c.queue = queue_ and (turn = 2 or c.grp <> '');
    if found then
      insert into {schema}.job (id, name, state, round, owner, attempt, error, created, changed, expires,
        history, input)
      values (id_, queue_, 'waiting', 0, '', 0, '', statement_timestamp(), statement_timestamp(),
        statement_timestamp() + keep_ * interval '1 s', history_, body_)
      on conflict do nothing;
      return true;
    end if;
    exit when not kept_ or exists (select from {schema}.consumer c where c.queue = queue_ and c.own_table <> '');
    if not exists (select from {schema}.consumer c where c.queue = queue_) then
      perform {schema}.ensure_queue(queue_);
    end if;
    perform from {schema}.first_groups(queue_);
  end loop;
  return null;
end $body$;
