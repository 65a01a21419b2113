"""The messages of the standard table that processes have claimed. The async function is work; see `database`."""

from __future__ import annotations

from typing import Final

from streamfw.brokerkit import header_column
from streamfw.message import Message

from .database import SECOND, Session

_SELECT_CLAIMED: Final = """
select m.message_id, m.message_key, m.attempts, m.created, m.headers
from streamfw_consumer c join streamfw_message m on m.consumer = c.id
where c.queue = ? and c.grp = ? and m.token is not null and m.leased_until > ? order by m.priority, m.id limit ?"""


async def read_claimed(session: Session, name: str, group: str, limit: int) -> list[Message]:
    """Return the messages of a group that have a valid lease, without their bodies."""
    return [
        Message(
            name=name, body=b"", message_id=message_id, key=key, attempt=attempt, timestamp=created / SECOND,
            raw_headers=header_column.decode_or_empty(headers),
        )
        for message_id, key, attempt, created, headers
        in await session.rows(_SELECT_CLAIMED, [name, group, await session.now(), limit])
    ]  # fmt: skip
