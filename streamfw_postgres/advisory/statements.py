"""SQL statements of the advisory form on the standard table. Its claims have the token 0, and write nothing."""

from __future__ import annotations

from streamfw_postgres.consume.keyed_statements import PUT_BACK
from streamfw_postgres.consume.statements import NOT_PAUSED, Statements
from streamfw_postgres.history.tables import History, removing
from streamfw_postgres.rowlock.statements import LockStatements
from streamfw_postgres.schema.identifiers import placed
from streamfw_postgres.schema.row_locks import ROW_LOCK_SQL

_LOCK = ROW_LOCK_SQL.format(q="q")
_NOT_HELD = """(select false from {{schema}}.held_key h
  where h.consumer = {q}.consumer and h.key_hash = hashtextextended({q}.key, 0) and h.until > now()) is null"""
_OURS = "{schema}.message where id = any($1::bigint[]) and 0 = any($2::bigint[])"

# $1 consumer, $2 limit, $3 ids to leave alone, $4..$6 the ranges. Returns lock, key and id. ``offset 0`` keeps the
# planner from locking rows beyond the limit.
_LOCK_ROWS = f"""
select * from (
  select c.* from unnest($4::bigint[], $5::bigint[], $6::bigint[]) r (priority, low, until)
  cross join lateral (
    select {_LOCK} as lock, null::text, q.id from {{schema}}.message q
    where q.consumer = $1 and q.run_at is null and (q.priority, q.id) > (r.priority, r.low) and q.priority < r.until
      and q.lease_until < now() and q.id not in (select unnest($3::bigint[]))
    order by q.priority, q.id offset 0) c where {NOT_PAUSED} offset 0) x
where pg_try_advisory_lock(lock) limit $2"""

# $1..$3 as above, $4 keys to pass over. Returns the keys of the first rows, without an id, and then these rows in their
# order. The lock is null if another session has it. A row has its own lock too, which unique messages look at.
# No member ends the holds of this form, so the claim removes those that are over.
_LOCK_KEYS = f"""
with first as materialized (
  select q.priority, q.id, q.key, q.tableoid from {{schema}}.message q
  where q.consumer = $1 and q.run_at is null and q.id not in (select unnest($3::bigint[]))
    and (q.key is null or q.key not in (select unnest($4::text[])) and (
      not exists (select from {{schema}}.held_key h where h.consumer = $1) or {_NOT_HELD.format(q="q")}))
  order by q.priority, q.id limit $2),
keys as materialized (
  select case when pg_try_advisory_lock(lock) then lock end as lock, key from (
    select distinct hashtextextended(key, tableoid::bigint << 31 | $1) as lock, key from first where key is not null
    offset 0) x),
over as (
  delete from {{schema}}.held_key where consumer = $1 and key_hash = any(array(
    select h.key_hash from {{schema}}.held_key h where h.consumer = $1 and h.until <= now() for update skip locked)))
select lock, key, id from (
  select lock, key, null::bigint as id, null::int as priority from keys
  union all
  select case when q.key is not null and k.lock is null then null when pg_try_advisory_lock({_LOCK}) then {_LOCK} end,
    q.key, q.id, q.priority
  from first q left join keys k using (key)) x
order by priority nulls first, id"""

# $1 ids, $2 the largest body to return. The columns of the claim by lease.
_READ = """
select m.id, m.attempt + 1, 0, m.priority, date_part('epoch', m.created_at), m.message_id, m.key, m.headers,
  case when octet_length(m.body) <= $2 then m.body end
from {schema}.message m where m.id = any($1::bigint[]) and m.run_at is null"""


class AdvisoryStatements(Statements):
    """Those of the lease form, without its tokens."""

    leased = False

    def __init__(self, schema: str, history: History | None) -> None:
        super().__init__(schema, history)
        self.lock_rows, self.lock_keys, self.read = (placed(sql, schema) for sql in (_LOCK_ROWS, _LOCK_KEYS, _READ))
        # The last owner of a key may have put it back after the snapshot in which it was locked.
        self.read_ordered = placed(f"{_READ} and {_NOT_HELD.format(q='m')}", schema)
        self.put_back = placed(PUT_BACK.replace("{ours}", "u.token = $2::bigint"), schema)
        self.ack = placed(removing(f"delete from {_OURS}", history, "g.attempt + 1"), schema)
        self.settle_others = LockStatements(schema, history).not_acked
        self.ours = placed(f"select id from {_OURS}", schema)
        self.sizes = placed(f"select id, octet_length(body) from {_OURS}", schema)
        self.bodies = placed(f"select id, body from {_OURS}", schema)
        self.attempts = placed(
            "update {schema}.message m set attempt = u.attempt - 1 "
            "from unnest($1::bigint[], $2::bigint[], $3::int[]) u (id, token, attempt) where m.id = u.id",
            schema,
        )
