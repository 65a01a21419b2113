"""The table of jobs. See `streamfw.contracts.store.jobs.Records`.

A statement that may run in a transaction returns a single value, so that it runs on any driver of a caller. A write
locks rows in the order of their ids.
"""

from __future__ import annotations

from typing import Final

from streamfw.contracts.store.jobs import OPEN, SET
from streamfw_postgres.schema.migrations import Migration, Part

__all__ = ["DETAILED", "JOBS", "JOB_DETAILS", "JOB_LISTS", "STATEMENTS"]

_SQL = """
create table {schema}.job (
  id text collate "C" primary key,
  name text not null,
  state text not null,
  round int not null,
  owner text not null,
  attempt int not null,
  error text not null,
  progress bytea,
  value bytea,
  started timestamptz,
  tag text collate "C",
  created timestamptz not null,
  changed timestamptz not null,
  expires timestamptz
) with (autovacuum_vacuum_scale_factor = 0.02, autovacuum_vacuum_threshold = 10000);
create index job_tag on {schema}.job (tag, state) where tag is not null;
create index job_expires on {schema}.job (expires) where expires is not null;
comment on table {schema}.job is
  'One row per job or set. A member has its set as its tag, and neither expires until the set is closed.
A row whose id begins with a space reports the handler that runs for a job.';
"""

# The columns and rows of each list. The conditions are spelled differently, so that a query can use only its own index.
_LISTS: Final = {
    "list": ((), f"ascii(id) <> 32 and owner <> '{SET}'"),
    "list_name": (("name",), f"left(id, 1) <> ' ' and owner <> '{SET}'"),
    "list_state": (("state",), f"(strpos(id, ' ') <> 1 and owner <> '{SET}' or state ^@ 'running')"),
    "list_name_state": (("name", "state"), f"(substr(id, 1, 1) <> ' ' and owner <> '{SET}' or state = 'running')"),
}
_INDEXED: Final = {"name": "left(name, 255)", "state": "state"}  # a name may be too long for an index


def _index(name: str, columns: tuple[str, ...], rows: str) -> str:
    keys = [*(_INDEXED[one] for one in columns), "created", "id"]
    return f"create index job_{name} on {{schema}}.job ({', '.join(keys)})\n  where {rows};\n"


# A function keeps its plans, also for Django, which prepares no statements. Null: no group takes the message.
_DETAILS = """
alter table {schema}.job add column history bytea, add column input bytea;
comment on column {schema}.job.history is 'The attempts of a task, as JSON.';
comment on column {schema}.job.input is 'The body of its message.';
create function {schema}.publish_job(
  queue_ text, message_id_ text, key_ text, headers_ bytea, body_ bytea, priority_ int, delay_ float8, kept_ boolean,
  id_ text, keep_ float8, history_ bytea
) returns boolean language plpgsql set search_path = pg_catalog, pg_temp as $body$
begin
  for turn in 1..2 loop
    insert into {schema}.message (consumer, run_at, priority, message_id, key, headers, body, wakes, wakes_owner)
    select c.id, case when delay_ > 0 then clock_timestamp() + delay_ * interval '1 s' end,
      coalesce(nullif(priority_, 0), c.usual_priority), message_id_, key_, headers_, body_,
      {schema}.must_wake(c.id), true
    from {schema}.consumer c where c.queue = queue_ and (kept_ or c.grp <> '');
    if found then
      insert into {schema}.job (id, name, state, round, owner, attempt, error, created, changed, expires,
        history, input)
      values (id_, queue_, 'waiting', 0, '', 0, '', statement_timestamp(), statement_timestamp(),
        statement_timestamp() + keep_ * interval '1 s', history_, body_)
      on conflict do nothing;
      return true;
    end if;
    exit when not kept_;
    perform {schema}.ensure_queue(queue_);
  end loop;
  return null;
end $body$;
grant execute on function {schema}.publish_job to public;
"""

JOBS: Final = Part("jobs", (Migration(1, "records of jobs", 1, _SQL),))
JOB_LISTS: Final = Part(
    "jobs_lists",  # a part of its own, which only the list needs
    (Migration(1, "indexes for the list of jobs", 1, "".join(_index(name, *one) for name, one in _LISTS.items())),),
)
JOB_DETAILS: Final = Part(
    "jobs_details",  # likewise, for Django's tasks
    (Migration(1, "input and history of jobs", 1, _DETAILS),),
)

_CANCEL: Final = f"""
with cancelled as (update {{schema}}.job set state = 'cancelled', changed = statement_timestamp() where id = any(array(
  select id from {{schema}}.job where state in {OPEN} and @which for update)) returning 1)
select exists (select from cancelled)"""
# Five elements for each record: its other fields as JSON, then its progress, value, history and input.
_READ_AS_VALUE: Final = """
select array(select unnest(array[convert_to(json_build_array(id, name, state, round, owner, attempt, error,
  date_part('epoch', started), tag, date_part('epoch', expires - statement_timestamp()), date_part('epoch', created),
  date_part('epoch', changed), date_part('epoch', statement_timestamp() - changed))::text, 'UTF8'),
  progress, value, @details])
from {schema}.job where id = any($1::text[]))"""


def _read(value: str = "value", more: str = "") -> str:
    """Return a query of records without its condition. `value` is read as the result, and `more` adds columns."""
    return f"""
select id, name, state, round, owner, attempt, error, progress, {value}, date_part('epoch', started), tag,
  date_part('epoch', expires - now()), date_part('epoch', created), date_part('epoch', changed),
  date_part('epoch', now() - changed){more}
from {{schema}}.job"""


def _writes(detailed: bool) -> dict[str, str]:
    """Return the statements that add and update records. If `detailed`, they also store `history` and `input`."""
    columns = arrays = updates = ""
    if detailed:
        columns = ", history, input"
        arrays = ", $13::bytea[], $14::bytea[]"
        updates = "history = coalesce(excluded.history, j.history), input = coalesce(excluded.input, j.input), "
    insert = f"""
insert into {{schema}}.job as j
select id, name, state, round, owner, attempt, error, progress, value, to_timestamp(started), tag,
  statement_timestamp(), statement_timestamp(), statement_timestamp() + keep * interval '1 s'{columns}
from unnest($1::text[], $2::text[], $3::text[], $4::int[], $5::text[], $6::int[], $7::text[], $8::bytea[], $9::bytea[],
  $10::float8[], $11::text[], $12::float8[]{arrays})
  n (id, name, state, round, owner, attempt, error, progress, value, started, tag, keep{columns})
on conflict (id)"""
    put = f"""
with written as ({insert} do update set {updates}state = excluded.state, round = excluded.round, owner = excluded.owner,
    attempt = excluded.attempt, value = excluded.value, started = coalesce(excluded.started, j.started),
    error = case when excluded.started is null and excluded.error = '' then j.error else excluded.error end,
    progress = case when excluded.started is null then j.progress else excluded.progress end,
    changed = excluded.changed, expires = case when j.expires is not null then excluded.expires end
  where j.name = excluded.name and (j.round < excluded.round or j.round = excluded.round
    and (j.state in {OPEN} or j.state = 'cancelled' and excluded.state = 'cancelled'))
  returning id, tag)
select coalesce(json_object_agg(id, tag)::text, 'null') from written"""
    return {"add": f"with added as ({insert} do nothing returning id) select array(select id from added)", "put": put}


def _page(columns: tuple[str, ...], rows: str) -> str:
    """Return the query of a list. Its values are a position, the limit, and those of the columns."""
    conditions = [rows, "(created, id) < (timestamptz 'epoch' + $1::int8 * interval '1 microsecond', $2)"]
    for place, column in enumerate(columns, 4):
        conditions.append(f"{column} = ${place}")
        if column == "name":
            conditions.append(f"left(name, 255) = left(${place}, 255)")
    return f"{_read(value='null')} where {' and '.join(conditions)} order by created desc, id desc limit $3"


STATEMENTS: Final = {
    **{name: _page(*one) for name, one in _LISTS.items()},
    **_writes(detailed=False),
    "cancel": _CANCEL.replace(
        "@which",
        f"id = any($1::text || array(select id from {{schema}}.job where tag = $1 and state in {OPEN})) order by id",
    ),
    "cancel one": _CANCEL.replace("@which", "id = $1 and name = $2"),
    "cancel last": _CANCEL.replace(
        "@which",
        "tag = $1 and id <> $2 and created <= all (select created from {schema}.job where id = $2) "
        "order by created desc limit 1",
    ),
    "tag": "select (select tag from {schema}.job where id = $1)",
    "close": """
with closed as (
  update {schema}.job set state = case state when 'cancelled' then state else 'done' end, tag = null,
    changed = statement_timestamp(), expires = statement_timestamp() + $2::float8 * interval '1 s'
  where id = $1 and expires is null returning id),
members as (
  update {schema}.job
  set expires = statement_timestamp() + case state when 'cancelled' then $3::float8 else $2 end * interval '1 s'
  where id = any(array(select id from {schema}.job where tag = (select id from closed) order by id for update)))
select exists (select from closed)""",
    "seal": """
with sealed as (
  update {schema}.job set state = $3, tag = $4, value = $5, changed = statement_timestamp(),
    expires = statement_timestamp() + $6::float8 * interval '1 s'
  where id = $1 and state = $2 and expires is null returning 1)
select exists (select from sealed)""",
    "release": """
with released as (
  update {schema}.job set tag = case when id <> $2 then tag end, expires = statement_timestamp()
    + case when state = 'cancelled' and value is null then $4::float8 else $3::float8 end * interval '1 s'
  where id = any(array(
    select id from {schema}.job
    where id = any(array[$1::text, $2::text] || array(select id from {schema}.job where tag = $1))
      and exists (select from {schema}.job where id = $2 and expires is null)
    order by id for update)) returning 1)
select exists (select from released)""",
    "read": f"{_read()} where id = any($1::text[])",
    "read as value": _READ_AS_VALUE.replace("@details", "null, null"),
    "tagged": "select id, state from {schema}.job where tag = $1",
    "tagged as value": "select array(select state || ' ' || id from {schema}.job where tag = $1)",
    "complete": f"""
select array(select id from {{schema}}.job s where id = any($1::text[]) and expires is null
  and (select 1 from {{schema}}.job where tag = s.id and state in {OPEN} limit 1) is null)""",
    "prune": """
delete from {schema}.job where id = any(array(
  select id from {schema}.job where expires < now() order by expires limit $1 for update skip locked))""",
}


DETAILED: Final = STATEMENTS | {
    **_writes(detailed=True),
    "read": f"{_read(more=', history')} where id = any($1::text[])",
    "read as value": _READ_AS_VALUE.replace("@details", "history, null"),
    "read whole": _READ_AS_VALUE.replace("@details", "history, input"),
    "publish": "select {schema}.publish_job($1::text, $2::text, $3::text, $4::bytea, $5::bytea, $6::int, $7::float8, "
    "$8::bool, $9::text, $10::float8, $11::bytea)",
}
"""The statements of `Records.detailed`."""
