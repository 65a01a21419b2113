"""SQL statements that store messages."""

from __future__ import annotations

from functools import lru_cache

from streamfw_postgres.schema.identifiers import placed

__all__ = ["PublishStatements", "statements_of"]

# $1..$7 columns with one element per message, or null for a column without values. $8: the distinct queues. Returns the
# unknown ones, whose messages were not stored, so nothing is lost to a queue that was just removed.
_MANY = """
with stored as (
  insert into {schema}.message (consumer, run_at, priority, message_id, key, headers, body, wakes)
  select c.id, case when u.delay > 0 then {now} + u.delay * interval '1 s' end,
    coalesce(nullif(u.priority, 0), c.usual_priority), u.message_id, u.key, u.headers, u.body, {wakes}
  from unnest($1::text[], $2::text[], $3::text[], $4::bytea[], $5::bytea[], $6::int[], $7::float8[])
    with ordinality u (queue, message_id, key, headers, body, priority, delay, n)
  join {schema}.consumer c on c.queue = u.queue{groups} order by u.n)
select array(
  select q from unnest($8::text[]) q where not exists (select from {schema}.consumer c where c.queue = q{groups}))"""
_FIRST_OF_QUEUE = "case when u.n = array_position($1::text[], u.queue) then {schema}.must_wake(c.id) end"

# The same for one queue without delays, which is the usual case: $1 queue, $2..$6 columns. In a select list,
# ``unnest`` keeps its order without a sort.
_ONE_QUEUE = """
insert into {schema}.message (consumer, priority, message_id, key, headers, body)
select id, coalesce(nullif(priority, 0), usual_priority), message_id, key, headers, body from (
  select unnest(ids) as id, unnest(usual) as usual_priority, m.* from (
    select array_agg(c.id) as ids, array_agg(c.usual_priority) as usual, unnest($2::text[]) as message_id,
      unnest($3::text[]) as key, unnest($4::bytea[]) as headers, unnest($5::bytea[]) as body,
      unnest($6::int[]) as priority
    from {schema}.consumer c where c.queue = $1) m) u"""

# One message without delay and priority: $1 message id, $2 key, $3 headers, $4 body, $5 queue. No row: it is unknown.
_SINGLE = """
insert into {schema}.message (consumer, priority, message_id, key, headers, body, wakes, wakes_owner)
select c.id, c.usual_priority, $1::text, $2::text, $3::bytea, $4::bytea, {wakes}
from {schema}.consumer c where c.queue = $5::text"""

# $12: whether it is kept for later groups. No row: it is not, and there is no group.
_UNIQUE = """
select {schema}.place_unique($1::text, $2::text, $3::text, $4::float8, $5::text, $6::text, $7::bytea, $8::bytea,
  $9::int, $10::float8, $11::bool)
where $12::bool or exists (select from {schema}.consumer c where c.queue = $1::text and c.grp <> '')"""


class PublishStatements:
    """For one schema. `wakes`: the commit wakes the subscribers, because this process does not learn of it."""

    def __init__(self, schema: str, wakes: bool = False) -> None:
        def many(now: str, groups: str = "") -> str:
            first = _FIRST_OF_QUEUE if wakes else "null"
            return placed(_MANY.format(schema="{schema}", now=now, groups=groups, wakes=first), schema)

        self.publish = many("now()")
        # In an open transaction, `now()` is its beginning, and a delay would end too early.
        self.publish_in_transaction = many("clock_timestamp()")
        self.publish_unkept = many("clock_timestamp()", " and c.grp <> ''")
        self.publish_one = placed(_ONE_QUEUE, schema)
        self.insert_single = placed(
            _SINGLE.replace("{wakes}", "{schema}.must_wake(c.id), true" if wakes else "null, null"), schema
        )
        self.publish_single = f"{self.insert_single} returning true"  # for drivers without a status
        self.publish_unique = placed(_UNIQUE, schema)
        self.ensure_queue = placed("select {schema}.ensure_queue($1)", schema)


statements_of = lru_cache(maxsize=256)(PublishStatements)
