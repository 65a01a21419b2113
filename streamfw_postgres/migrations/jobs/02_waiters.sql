-- title: notifications for the sessions that wait for a job

-- A mark in the job's own row would make a handler's transaction fail above read committed. Unlogged, because an entry
-- ends with its session. The functions run as their owner, so that no role needs a further right.
create unlogged table {schema}.job_waiter (
  id text collate "C",
  pid int,
  primary key (id, pid)
);
comment on table {schema}.job_waiter is 'The session pid is notified when the job id or the report of its handler changes.';

-- A session's first call removes the entries of ended sessions, one of which may have had its pid.
create function {schema}.await_jobs(added_ text[], removed_ text[], is_first_ boolean) returns void
language plpgsql security definer set search_path = pg_catalog, pg_temp as $body$
begin
  if is_first_ then
    delete from {schema}.job_waiter where (id, pid) in (
      select w.id, w.pid from {schema}.job_waiter w
      where w.pid = pg_backend_pid() or w.pid not in (select a.pid from pg_stat_activity a)
      for update skip locked);
  end if;
  delete from {schema}.job_waiter where id = any(removed_) and pid = pg_backend_pid();
  insert into {schema}.job_waiter select unnest(added_), pg_backend_pid() on conflict do nothing;
end $body$;
grant execute on function {schema}.await_jobs to public;

-- The id of a report is " run " and the id of its job. The table is mostly empty when a plan is made, so the plan must
-- be told to use the index. The first test spares the ids of a large write their search. A full queue of notifications
-- would fail the commit.
create function {schema}.notify_job_waiters(ids_ text[]) returns void language plpgsql security definer
set search_path = pg_catalog, pg_temp set enable_seqscan = off set plan_cache_mode = force_generic_plan as $body$
begin
  if not exists (select from {schema}.job_waiter) then
    return;
  end if;
  perform pg_notify('streamfw_jobs_' || w.pid, w.id) from {schema}.job_waiter w
  where w.id = any(array(select case when starts_with(i, ' run ') then substr(i, 6) else i end from unnest(ids_) i))
    and pg_notification_queue_usage() < 0.5;
end $body$;
grant execute on function {schema}.notify_job_waiters to public;
