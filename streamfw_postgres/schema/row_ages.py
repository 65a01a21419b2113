"""SQL for the time since which a row of streamfw's queue table is due. That gives a message's age; see
`streamfw.brokerkit.ages`.

Most rows are due since `created_at`. A row can also become due later, such as after a delay or a retry. That time is
stored in ``lease_until``, shifted a thousand years into the past: a row that is due since 2030 has a ``lease_until`` in
1030. Such a value is called a *mark*. Every release reads a mark as a lease that is over, even after the clock was set
back.

A retry that keeps its place in an ordered queue has no `run_at`. Its mark is the end of its delay.
"""

from __future__ import annotations

from typing import Final

from streamfw.message import DUE

from .row_states import WAS_TRIED_SQL

_MARK_SHIFT: Final = "interval '8760000 hours'"  # a thousand years, in hours because days would depend on the time zone
_IS_MARK: Final = "m.lease_until < 'epoch'"

DUE_SINCE_SQL: Final = f"""greatest(m.created_at,
  coalesce(m.run_at, case when {_IS_MARK} then m.lease_until + {_MARK_SHIFT} else m.lease_until end))"""
"""When the row ``m`` has become due, or will."""

# Reads the header `DUE` of the row ``m`` as a timestamp. The regular expression finds its value, seconds since 1970
# with three decimals, in the encoded headers.
_TIME_IN_DUE_HEADER: Final = f"""to_timestamp(
  substring(encode(m.headers, 'escape') from '"{DUE}".[ ]?"([0-9]{{10}}[.][0-9]{{3}})')::float8)"""
# The start of a query, which continues with "null" or "not null".
_FIRST: Final = "select * from {schema}.message m where m.consumer = o.id and m.run_at is"
OUTBOX_DUE_SINCE_SQL: Final = f"""(
  select min(case when not ({WAS_TRIED_SQL} or strpos(o.queue, '.to-') > 0) then {DUE_SINCE_SQL}
    when {_TIME_IN_DUE_HEADER} <= now() then {_TIME_IN_DUE_HEADER} else m.created_at end)
  from {{schema}}.consumer o cross join lateral (
    ({_FIRST} null order by m.priority, m.id limit 5000) union all ({_FIRST} not null order by m.run_at limit 5000)) m
  where o.id = c.id and starts_with(o.queue, 'outbox.') and right(o.queue, 5) <> '.dead')"""
"""Since when the oldest message of the group ``c`` is due, if its queue belongs to an outbox. Otherwise null.

An outbox's message stays due while a relay has claimed its row, retries it, or moves it to the queue of its target
(``.to-``). So for a row that was tried or moved, the time comes from the header `DUE`, or else from `created_at`. At
most 5,000 ready and 5,000 delayed rows are read.
"""


def age_sql(since: str) -> str:
    """Return SQL for the seconds since a time. It gives 0 if the time is null, or has not come."""
    return f"greatest(extract(epoch from now() - {since}), 0)::float8"


def due_mark_sql(time: str) -> str:
    """Return the mark, the value of ``lease_until``, for a row that is due at `time`."""
    return f"({time}) - {_MARK_SHIFT}"


def requeued_mark_sql(after: str, now: str) -> str:
    """Return SQL for the mark of the row ``m``, which goes back into its queue.

    `after` is SQL with two meanings. A positive value is the row's delay in seconds. Any other value is the negated
    time since which the row is due, in seconds since 1970. A claim by a lock has left the former mark in the row, and
    the later of the two marks counts.
    """
    time = f"case when {after} > 0 then {now} + {after} * interval '1 s' else least(to_timestamp(-{after}), {now}) end"
    return f"greatest({due_mark_sql(time)}, case when {_IS_MARK} then m.lease_until end)"
