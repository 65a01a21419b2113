"""The messages of the standard table that processes have claimed."""

from __future__ import annotations

from typing import Final

from streamfw.message import Message
from streamfw_postgres.schema.headers import readable
from streamfw_postgres.schema.identifiers import placed
from streamfw_postgres.schema.row_states import LOCKS_SQL, TAKEN_SQL
from streamfw_postgres.sessions.dedicated import DedicatedConnection

# $1 queue, $2 group, $3 limit. Claims take rows from the front, so only the first rows are read.
_CLAIMED: Final = f"""
with {LOCKS_SQL}
select message_id, key, attempt, date_part('epoch', created_at), headers from (
  select m.message_id, m.key, m.attempt, m.created_at, m.headers, m.priority, m.id, {TAKEN_SQL} as taken
  from {{schema}}.message m
  where m.consumer = (select c.id from {{schema}}.consumer c where c.queue = $1::text and c.grp = $2::text)
    and m.run_at is null order by m.consumer, m.priority, m.id limit 20000) first_rows
where taken order by priority, id limit $3"""


async def read_claimed(role: DedicatedConnection, schema: str, name: str, group: str, limit: int) -> list[Message]:
    """See `streamfw.observe.groups.ListsClaims`. Raises `BrokerError`."""
    rows = await role.fetch(placed(_CLAIMED, schema), name, group, limit)
    return [
        Message(
            name=name, body=b"", message_id=message_id, key=key, attempt=attempt, timestamp=created,
            raw_headers=readable(headers),
        )
        for message_id, key, attempt, created, headers in rows
    ]  # fmt: skip
