"""The groups that get a copy of a new message. Each statement that stores a message by a queue's name uses this rule.

They are the queue's named groups. Without any, the function ``first_groups`` decides, because the first groups may be
starting: see ``migrations/queues/13_first_groups.sql``.
"""

from __future__ import annotations


def receivers_sql(queue: str) -> str:
    """Return a subquery with the ``id`` and ``usual_priority`` of each receiver, and without rows for an unknown queue.

    `queue` is an expression for the queue's name. The result has the placeholder ``{schema}``.
    """
    named = f"from {{schema}}.consumer r where r.queue = {queue} and r.grp <> ''"
    return (
        f"(select r.id, r.usual_priority {named} union all\n"
        f"  select r.id, r.usual_priority from {{schema}}.first_groups({queue}) r where not exists (select {named}))"
    )
