"""The slots that stay on the primary after ``log_host=`` was added."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from .plans import LogServer
from .setup import SlotStatus, read_slots

# A synced slot is the standby's copy of a failover slot.
_OWN: Final = """
select array(select slot_name::text from pg_replication_slots s
  where slot_type = 'logical' and not to_jsonb(s) @> '{"synced": true}')"""


async def is_second_server(server: LogServer) -> bool:
    """Return whether ``log_host=`` names a standby, and not the primary, as after a promotion. Raises `BrokerError`."""
    return server.is_standby and bool(await server.reader.value("select pg_is_in_recovery()"))


async def left_on_primary(server: LogServer, name: str | None = None) -> Sequence[SlotStatus]:
    """Return the unread slots of the primary that the standby has too, or the one of that name. Raises
    `BrokerError`."""
    unread = [slot for slot in await read_slots(server.primary, name) if not slot.active]
    if not unread or not await is_second_server(server):
        return []
    namesakes = await server.reader.value(_OWN)
    return [slot for slot in unread if slot.name in namesakes]


def left_sentence(slot: str) -> str:
    """Describe such a slot, with the way to drop it."""
    return (
        f"the primary still has the slot {slot!r} from before log_host=, and keeps its log for it: drop it with "
        f"`streamfw postgres slots --drop {slot} --on-primary`"
    )
