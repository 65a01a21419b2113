"""The reserved permits of a group; see `streamfw.contracts.limits`.

A process that has some, or waits for one, has a row of ``member`` with `reserved`, beside the row of its source.
Sources of earlier releases divide the limit with ``share_keys``, and take only the permits that no row has. While one
of them runs, all sources agree on who stands by.

Such a source must keep its last permit, or it would hold the messages of its waiting workers for ever. So if those
sources have one permit each and none is left, a new process divides the limit too, and stands by.
"""

from __future__ import annotations

from typing import Final

from .members import MEMBERS_SQL

__all__ = ["DIVIDERS_SQL", "RESERVED_SQL", "RESERVED_VERSION", "RESERVE_PERMITS_SQL"]

RESERVED_VERSION: Final = 11

_COLUMNS = """
alter table {schema}.member add column reserved int, add column total int;
comment on column {schema}.member.reserved is
  'Not null: the row only reserves so many permits, and is no member. 0: its process waits for one.';
comment on column {schema}.member.total is 'The number of permits that this member divides with the others.';
"""

_SHARE = (
    MEMBERS_SQL[MEMBERS_SQL.index("create function") : MEMBERS_SQL.index("comment on function")]
    .replace("create function", "create or replace function")
    .replace("  taken int;\n", "  taken int;\n  divided int;\n")
    .replace("permits = least(m.permits, used_)", "permits = least(m.permits, used_), total = limit_")
    .replace("(consumer, token, until) values (consumer_, token_,", "(consumer, token, total, until)\n"
        "    values (consumer_, token_, limit_,")
    .replace(
        "count(*), count(*) filter (where (m.since, m.token) < (joined, token_)), ",
        "count(*) filter (where m.reserved is null),\n"
        "    count(*) filter (where m.reserved is null and (m.since, m.token) < (joined, token_)),\n"
        "    min(m.total), ",
    )
    .replace("into members, earlier, free", "into members, earlier, divided, free")
    .replace("coalesce(limit_, members)", "coalesce(limit_, divided, members)")
    .replace("and m.token <> token_);", "and m.token <> token_ and m.reserved is distinct from 0);")
)  # fmt: skip

# An expired row of a member counts until ``share_keys`` removes it, because the member may still renew it. A group that
# was removed has no other processes to ask.
_RESERVE = """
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
"""

RESERVED_SQL: Final = _COLUMNS + _SHARE + _RESERVE

# $1 queue, $2 group.
DIVIDERS_SQL: Final = """
select count(*) from {schema}.member m join {schema}.consumer c on c.id = m.consumer
where c.queue = $1 and c.grp = $2 and m.until > now() and m.reserved is null
  and (m.total is not null or m.permits > 0)"""
RESERVE_PERMITS_SQL: Final = "select * from {schema}.reserve_permits($1, $2, $3, $4, $5, $6, $7, $8, $9)"
