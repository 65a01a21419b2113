"""SQL statements that store messages."""

from __future__ import annotations

from functools import lru_cache

from streamfw_postgres.schema.content import CONTENT, inserting, parameters
from streamfw_postgres.schema.identifiers import placed

_N = len(CONTENT)  # parameters after the content are numbered from its end
_ARRAYS = parameters(2, arrays=True)
_PRIORITY = "coalesce(nullif(u.priority, 0), {}.usual_priority)"

# Columns with one element per message, or null for a column without values: queues, the content, priorities and delays.
# Then the distinct queues. Returns the unknown ones, whose messages were not stored, so nothing is lost to a queue that
# was just removed.
_RUN_AT = "case when u.delay > 0 then {now} + u.delay * interval '1 s' end"
_MANY = f"""
with stored as (
  {inserting("u", consumer="c.id", run_at=_RUN_AT, priority=_PRIORITY.format("c"), wakes="{wakes}")}
  from unnest($1::text[], {", ".join(_ARRAYS.values())}, ${_N + 2}::int[], ${_N + 3}::float8[])
    with ordinality u (queue, {", ".join(CONTENT)}, priority, delay, n)
  join {{schema}}.consumer c on c.queue = u.queue{{groups}} order by u.n)
select array(select q from unnest(${_N + 4}::text[]) q
  where not exists (select from {{schema}}.consumer c where c.queue = q{{groups}}))"""
_FIRST_OF_QUEUE = "case when u.n = array_position($1::text[], u.queue) then {schema}.must_wake(c.id) end"

# The same for one queue without delays, which is the usual case: $1 queue, then the columns of the content and the
# priorities. In a select list, ``unnest`` keeps its order without a sort.
_ONE_QUEUE = f"""
{inserting("u", consumer="u.id", priority=_PRIORITY.format("u"))} from (
  select unnest(ids) as id, unnest(usual) as usual_priority, m.* from (
    select array_agg(c.id) as ids, array_agg(c.usual_priority) as usual,
      {", ".join([f"unnest({array}) as {column}" for column, array in _ARRAYS.items()])},
      unnest(${_N + 2}::int[]) as priority
    from {{schema}}.consumer c where c.queue = $1) m) u"""

# One message without delay and priority: its content, then its queue. No row: the queue is unknown.
_SINGLE = f"""
{inserting(None, consumer="c.id", priority="c.usual_priority", **parameters(1), wakes="{wakes}", wakes_owner="{owner}")}
from {{schema}}.consumer c where c.queue = ${_N + 1}::text"""

# The last parameter: whether it is kept for later groups. No row: it is not, and there is no group.
_UNIQUE = f"""
select {{schema}}.place_unique($1::text, $2::text, $3::text, $4::float8, {", ".join(parameters(5).values())},
  ${_N + 5}::int, ${_N + 6}::float8, ${_N + 7}::bool)
where ${_N + 8}::bool or exists (select from {{schema}}.consumer c where c.queue = $1::text and c.grp <> '')"""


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
        wake, owner = ("{schema}.must_wake(c.id)", "true") if wakes else ("null", "null")
        self.insert_single = placed(_SINGLE.format(schema="{schema}", wakes=wake, owner=owner), schema)
        self.publish_single = f"{self.insert_single} returning true"  # for drivers without a status
        self.publish_unique = placed(_UNIQUE, schema)
        self.ensure_queue = placed("select {schema}.ensure_queue($1)", schema)


statements_of = lru_cache(maxsize=256)(PublishStatements)
