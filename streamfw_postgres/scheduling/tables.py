"""The migrations and the SQL of the table of schedules, which `PostgresScheduleStore` uses."""

from __future__ import annotations

from typing import Final

from streamfw_postgres.schema.migrations import MigrationSeries

__all__ = ["ADVANCE_SQL", "DEFINE_SQL", "LAST_FIRED_SQL", "SCHEDULES", "UNFINISHED_SQL"]


SCHEDULES: Final = MigrationSeries.read("schedules")

# $1 name, $2 now. Returns the time of the last firing, and inserts a new schedule with now. The update also returns a
# row that another process has inserted since this statement's snapshot.
LAST_FIRED_SQL: Final = """
with known as (select fired from {schema}.schedule where name = $1),
added as (
  insert into {schema}.schedule as s (name, fired) select $1, $2::float8 where not exists (select from known)
  on conflict (name) do update set fired = s.fired returning fired)
select fired from known union all select fired from added"""

# $1 names, $2 rules, $3 now. Returns each name, with its earlier rule if that was another one. All processes lock the
# rows in the same order.
DEFINE_SQL: Final = """
insert into {schema}.schedule as s (name, rule, fired)
select * from unnest($1::text[], $2::text[], $3::float8[]) order by 1
on conflict (name) do update set rule = excluded.rule,
  fired = case when s.rule <> excluded.rule then greatest(s.fired, excluded.fired) else s.fired end
returning s.name, (select o.rule from {schema}.schedule o where o.name = s.name and o.rule <> s.rule)"""

# $1 queue. Returns whether it has any message. One probe of each partial index.
UNFINISHED_SQL: Final = """
select exists (select from {schema}.consumer c where c.queue = $1 and coalesce(
  (select true from {schema}.message m where m.consumer = c.id and m.run_at is null limit 1),
  (select true from {schema}.message m where m.consumer = c.id and m.run_at is not null limit 1)))"""

# $1 name, $2 the time of the last firing, $3 the new one. Returns no row if another process was first.
ADVANCE_SQL: Final = "update {schema}.schedule set fired = $3 where name = $1 and fired = $2 returning true"
