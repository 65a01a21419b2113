"""The statements of the inbox at schema version 1, as processes of that release send them."""


class InboxStatements:
    """$1 consumers, $2 message ids, in pairs. They are sorted, so that two processes cannot deadlock.

    An owner that keeps its name over restarts is ``token/name``, and has a row of its own with an empty consumer. Its
    newest process has written its token there. So a process takes over what an earlier one with its name has claimed,
    and a process that is replaced can claim nothing more.
    """

    ADD = """
insert into {schema}.inbox (consumer, message_id)
select c, i from unnest($1::text[], $2::text[]) u (c, i) order by c, i on conflict do nothing
returning consumer, message_id"""
    KNOWN = """
select x.consumer, x.message_id from unnest($1::text[], $2::text[]) u (c, i)
join {schema}.inbox x on x.consumer = u.c and x.message_id = u.i where x.owner is null"""
    # $3 owners, $4 leases in seconds. Inserts new claims, and takes over expired ones and our own. Returns for each
    # message null if it is ours, 0 if it is done, the seconds until another claim expires, or -1 if the owner was
    # replaced. A claim that another transaction has just committed is not visible here.
    CLAIM = """
with wanted as materialized (
  select * from unnest($1::text[], $2::text[], $3::text[], $4::float8[]) u (c, i, owner, lease)),
replaced as materialized (
  select distinct w.owner from wanted w where strpos(w.owner, '/') > 0 and not exists (
    select from {schema}.inbox o where o.consumer = '' and o.message_id = substr(w.owner, strpos(w.owner, '/'))
      and o.owner = w.owner)),
ours as (
  insert into {schema}.inbox as x (consumer, message_id, owner, until)
  select c, i, owner, clock_timestamp() + lease * interval '1 s' from wanted
  where owner not in (select owner from replaced) order by c, i
  on conflict (consumer, message_id) do update set owner = excluded.owner, until = excluded.until
    where x.owner = excluded.owner or x.until < clock_timestamp()
      or strpos(x.owner, '/') > 0
        and substr(x.owner, strpos(x.owner, '/')) = substr(excluded.owner, strpos(excluded.owner, '/'))
  returning consumer, message_id)
select w.c, w.i, case
    when exists (select from ours o where o.consumer = w.c and o.message_id = w.i) then null
    when w.owner in (select owner from replaced) then -1
    when x.consumer is null then 0.05
    when x.owner is null then 0
    else greatest(extract(epoch from x.until - clock_timestamp()), 0.001) end::float8
from wanted w left join {schema}.inbox x on x.consumer = w.c and x.message_id = w.i"""
    # $1 owner.
    OWN = """
insert into {schema}.inbox (consumer, message_id, owner, until)
values ('', substr($1::text, strpos($1::text, '/')), $1::text, 'infinity')
on conflict (consumer, message_id) do update set owner = excluded.owner, marked_at = clock_timestamp()"""
    FINISH = """
insert into {schema}.inbox as x (consumer, message_id)
select c, i from unnest($1::text[], $2::text[]) u (c, i) order by c, i
on conflict (consumer, message_id) do update set owner = null, until = null, marked_at = clock_timestamp()"""
    # $3 owners.
    RELEASE = """
delete from {schema}.inbox x using unnest($1::text[], $2::text[], $3::text[]) u (c, i, owner)
where x.consumer = u.c and x.message_id = u.i and x.owner = u.owner"""
    # $1 owner, $2 lease, $3 what it has claimed: consumers, and $4 ids.
    RENEW = """
update {schema}.inbox x set until = clock_timestamp() + $2::float8 * interval '1 s'
from unnest($3::text[], $4::text[]) u (consumer, message_id)
where x.consumer = u.consumer and x.message_id = u.message_id and x.owner = $1"""
    # $1 age in seconds, $2 limit.
    PRUNE = """
delete from {schema}.inbox where (consumer, message_id) in (
  select consumer, message_id from {schema}.inbox
  where marked_at < now() - $1::float8 * interval '1 s' and consumer <> ''
  order by marked_at limit $2 for update skip locked)"""
