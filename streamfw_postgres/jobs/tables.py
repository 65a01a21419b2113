"""The migrations and the SQL of the table of jobs. `PostgresRecords` looks the statements up by name. For what each
does, see `streamfw.contracts.store.jobs.Records`.

A statement that may run in a transaction returns a single value, so that it runs on any driver of a caller. A write
locks rows in the order of their ids.
"""

from __future__ import annotations

from typing import Final

from streamfw.contracts.store.jobs import OPEN, SET
from streamfw_postgres.schema.content import CONTENT_COLUMNS, content_params
from streamfw_postgres.schema.migrations import MigrationSeries

# For each list of jobs: the columns that it filters by, and the condition on its rows. The conditions are spelled
# differently, so that a query can use only its own index.
_LISTS: Final = {
    "list": ((), f"ascii(id) <> 32 and owner <> '{SET}'"),
    "list_name": (("name",), f"left(id, 1) <> ' ' and owner <> '{SET}'"),
    "list_state": (("state",), f"(strpos(id, ' ') <> 1 and owner <> '{SET}' or state ^@ 'running')"),
    "list_name_state": (("name", "state"), f"(substr(id, 1, 1) <> ' ' and owner <> '{SET}' or state = 'running')"),
}

JOBS: Final = MigrationSeries.read("jobs")
JOB_LISTS: Final = MigrationSeries.read("jobs_lists")  # a series of its own, which only the list needs
JOB_DETAILS: Final = MigrationSeries.read("jobs_details")  # likewise, for Django's tasks
JOB_TASKS: Final = MigrationSeries.read("jobs_tasks")  # likewise, for listing Django's tasks by name
# The input of a Django task starts with the 9 bytes {"task":" and its name.
_TASK_NAME: Final = (
    """substr(input, 10, coalesce(nullif(position('"'::bytea in substr(input, 10, 255)), 0), 256) - 1)"""
)
_IS_TASK: Final = """name ^@ 'tasks.' and substr(input, 1, 9) = '{"task":"'::bytea"""

_CANCEL_TEMPLATE: Final = f"""
with cancelled as (update {{schema}}.job set state = 'cancelled', changed = statement_timestamp() where id = any(array(
  select id from {{schema}}.job where state in {OPEN} and @which for update)) returning 1)
select exists (select from cancelled)"""
_SELECT_POSITIONS: Final = "select date_part('epoch', created), id from {schema}.job"
# Five elements for each record: its other fields as JSON, then its progress, value, history and input.
_READ_AS_VALUE: Final = """
select array(select unnest(array[convert_to(json_build_array(id, name, state, round, owner, attempt, error,
  date_part('epoch', started), tag, date_part('epoch', expires - statement_timestamp()), date_part('epoch', created),
  date_part('epoch', changed), date_part('epoch', statement_timestamp() - changed))::text, 'UTF8'),
  progress, value, @details])
from {schema}.job where id = any($1::text[]))"""


def _select_records(value: str = "value", extra_columns: str = "") -> str:
    """Return a query of records without its condition.

    `value` is read as the result, and `extra_columns` adds columns.
    """
    return f"""
select id, name, state, round, owner, attempt, error, progress, {value}, date_part('epoch', started), tag,
  date_part('epoch', expires - now()), date_part('epoch', created), date_part('epoch', changed),
  date_part('epoch', now() - changed){extra_columns}
from {{schema}}.job"""


def _write_statements(detailed: bool) -> dict[str, str]:
    """Return the statements that add and update records. If `detailed`, they also store `history` and `input`."""
    columns = ""
    arrays = ""
    updates = ""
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


def _page_query(select: str, columns: tuple[str, ...], condition: str) -> str:
    """Return the query for one page of a list. $1 and $2 are the position, $3 the limit, and `columns` follow."""
    conditions = [condition, "(created, id) < (timestamptz 'epoch' + $1::int8 * interval '1 microsecond', $2)"]
    for number, column in enumerate(columns, 4):
        conditions.append(f"{column} = ${number}")
        if column == "name":
            conditions.append(f"left(name, 255) = left(${number}, 255)")
    return f"{select} where {' and '.join(conditions)} order by created desc, id desc limit $3"


STATEMENTS: Final = {
    **{name: _page_query(_select_records(value="null"), *filters) for name, filters in _LISTS.items()},
    **{
        f"{name}_positions": _page_query(_SELECT_POSITIONS, *filters)
        for name, filters in _LISTS.items()
        if "state" in name
    },
    "task_positions": _page_query(_SELECT_POSITIONS, (_TASK_NAME, "state"), _IS_TASK),
    "next_task": (
        f"select (select id from {{schema}}.job where {_IS_TASK} and {_TASK_NAME} > $1 order by {_TASK_NAME} limit 1)"
    ),
    "read listed": f"{_select_records(value='null')} where id = any($1::text[])",
    "now": "select date_part('epoch', clock_timestamp())",
    **_write_statements(detailed=False),
    "cancel": _CANCEL_TEMPLATE.replace(
        "@which",
        f"id = any($1::text || array(select id from {{schema}}.job where tag = $1 and state in {OPEN})) order by id",
    ),
    "cancel one": _CANCEL_TEMPLATE.replace("@which", "id = $1 and name = $2"),
    "cancel last": _CANCEL_TEMPLATE.replace(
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
    "read": f"{_select_records()} where id = any($1::text[])",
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


_N: Final = len(CONTENT_COLUMNS)  # parameters after the content are numbered from its end
DETAILED_STATEMENTS: Final = STATEMENTS | {
    **_write_statements(detailed=True),
    "read": f"{_select_records(extra_columns=', history')} where id = any($1::text[])",
    "read as value": _READ_AS_VALUE.replace("@details", "history, null"),
    "read whole": _READ_AS_VALUE.replace("@details", "history, input"),
    "input starts": """
select array(select unnest(array[convert_to(id, 'UTF8'), substring(input from 1 for $2::int)])
from {schema}.job where id = any($1::text[]) and input is not null)""",
    "publish": f"select {{schema}}.publish_job($1::text, {', '.join(content_params(2).values())}, ${_N + 2}::int, "
    f"${_N + 3}::float8, ${_N + 4}::bool, ${_N + 5}::text, ${_N + 6}::float8, ${_N + 7}::bytea)",
}
"""The statements of `Records.detailed`."""
