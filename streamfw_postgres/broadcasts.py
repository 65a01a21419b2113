"""Removes the temporary groups of processes that have listened to broadcasts."""

from __future__ import annotations

from typing import Final

from streamfw.contracts.broadcasts import BROADCAST_PREFIX

from .access import Access
from .schema.identifiers import placed

_REMOVE: Final = """
delete from {schema}.consumer
where starts_with(queue, $1) and (grp = $2 or seen_at < now() - $3::float8 * interval '1 s') returning id"""


async def remove_listeners(access: Access, group: str, unread: float) -> None:
    """See `ListenerGroups.remove_listeners`."""
    role = access.shared("removing listeners")
    if await role.fetch(placed(_REMOVE, access.settings.schema), BROADCAST_PREFIX, group, unread):
        await role.fetch(access.statements.orphans)
