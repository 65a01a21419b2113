"""The table of finished messages, for queues that keep a history."""

from __future__ import annotations

from typing import Final

import msgspec

from streamfw_postgres.schema.migrations import Migration, Part

__all__ = ["DONE", "HISTORY", "HISTORY_SQL", "KEEP_SQL", "History", "kept", "removing"]

DONE: Final = "'done'"

# Partitioned by the day on which rows may go, so removing them is dropping a table. If a partition is missing, rows go
# into the default one. A partition for a day of which it has rows cannot be created, so that day stays there.
_TABLE = """
create table {schema}.history (
  queue text not null,
  grp text not null,
  message_id text not null,
  key text,
  outcome text not null,
  attempt int not null,
  worker text not null,
  published_at timestamptz not null,
  finished_at timestamptz not null default clock_timestamp(),
  expires date not null
) partition by range (expires);
create index history_message on {schema}.history (message_id);
create index history_finished on {schema}.history (queue, finished_at);
create table {schema}.history_rest partition of {schema}.history default;
comment on table {schema}.history is 'Finished messages of queues with history=, until the day in expires.';

create function {schema}.keep_history(days int) returns void language plpgsql set search_path = pg_catalog, pg_temp
set lock_timeout = '1s' as $body$
declare
  day date;
  old regclass;
  home name := (select n.nspname from pg_class c join pg_namespace n on n.oid = c.relnamespace
    where c.oid = '{schema}.history'::regclass);
begin
  if not pg_try_advisory_xact_lock(7377, 2) then
    return;
  end if;
  for ahead in 0..2 loop
    day := current_date + days + ahead;
    begin
      execute format('create table if not exists %I.%I partition of %I.history for values from (%L) to (%L)',
        home, 'history_' || to_char(day, 'YYYYMMDD'), home, day, day + 1);
    exception when check_violation or lock_not_available then null;
    end;
  end loop;
  for old in
    select i.inhrelid::regclass from pg_inherits i join pg_class c on c.oid = i.inhrelid
    where i.inhparent = '{schema}.history'::regclass and c.relname < 'history_' || to_char(current_date, 'YYYYMMDD')
  loop
    begin
      execute format('drop table %s', old);
    exception when lock_not_available then null;
    end;
  end loop;
  delete from {schema}.history_rest r where r.expires < current_date;
end $body$;
comment on function {schema}.keep_history(int) is
  'Makes partitions for what is finished from today on and kept for so many days, and drops those whose day is over.';
"""

# Under a publication for all tables, a delete needs a replica identity. Only the owner may create and drop partitions,
# so the function has its rights, and serves every role that could delete the rows itself.
_ANY_ROLE = """
alter table {schema}.history replica identity full;
alter table {schema}.history_rest replica identity full;
alter function {schema}.keep_history(int) rename to rotate_history;

create function {schema}.keep_history(days int) returns void language plpgsql security definer
set search_path = pg_catalog, pg_temp set lock_timeout = '1s' as $body$
declare
  part regclass;
begin
  if not has_table_privilege(
    coalesce(nullif(current_setting('role'), 'none'), session_user), '{schema}.history', 'delete'
  ) then
    raise insufficient_privilege using message = 'permission denied for table history';
  end if;
  if days not between 1 and 3650 then
    raise invalid_parameter_value using message = 'a history is kept for 1 to 3,650 days';
  end if;
  if not pg_try_advisory_xact_lock(7377, 2) then
    return;
  end if;
  perform {schema}.rotate_history(days);
  for part in
    select c.oid from pg_inherits i join pg_class c on c.oid = i.inhrelid
    where i.inhparent = '{schema}.history'::regclass and c.relreplident <> 'f' and pg_has_role(c.relowner, 'usage')
  loop
    begin
      execute format('lock table %1$s nowait; alter table %1$s replica identity full', part);
    exception when lock_not_available then null;
    end;
  end loop;
end $body$;
comment on function {schema}.keep_history(int) is 'Runs rotate_history for any role that may delete from the history.';
"""

HISTORY: Final = Part(
    "history",
    (Migration(1, "finished messages", 1, _TABLE), Migration(2, "for any role and publication", 1, _ANY_ROLE)),
)

KEEP_SQL: Final = "select {schema}.keep_history($1)"
# $1 queue, $2 message id or null, $3 key or null, $4 limit.
HISTORY_SQL: Final = """
select h.queue, h.grp, h.message_id, h.key, h.outcome, h.attempt, h.worker, h.published_at, h.finished_at
from {schema}.history h
where h.queue = $1::text and ($2::text is null or h.message_id = $2) and ($3::text is null or h.key = $3)
order by h.finished_at desc limit $4"""

# From rows `g` that were just removed.
_KEEP = """insert into {schema}.history
  (queue, grp, message_id, key, outcome, attempt, worker, published_at, expires)
select c.queue, c.grp, g.message_id, g.key, {outcome}, {attempt}, '{worker}', g.created_at,
  current_date operator(pg_catalog.+) {days}
from gone g join {schema}.consumer c on c.id operator(pg_catalog.=) g.consumer"""


class History(msgspec.Struct, frozen=True):
    """Remembers the messages that `worker` ends, for `days`."""

    days: int
    worker: str

    def keep(self, outcome: str, attempt: str) -> str:
        """Return the SQL that remembers the rows of ``gone``. Outcome and attempt are expressions."""
        values = {"outcome": outcome, "attempt": attempt, "days": str(self.days)}
        text = _KEEP
        for name, value in values.items():
            text = text.replace("{" + name + "}", value)
        return text.replace("{worker}", self.worker.replace("'", "''"))


def kept(history: History | None, outcome: str, attempt: str = "g.attempt") -> str:
    """Return a part for a statement, behind ``gone``, that remembers its rows. Nothing without a history."""
    return "" if history is None else f",\nkept as ({history.keep(outcome, attempt)})"


def removing(delete: str, history: History | None, attempt: str = "g.attempt", first: str = "") -> str:
    """Return the statement that removes acknowledged rows, and remembers them. `first`: a part before it."""
    if history is None:
        return f"with {first} {delete}" if first else delete
    return f"with {first}{', ' if first else ''}gone as ({delete} returning *) {history.keep(DONE, attempt)}"
