"""Lets an ordered source drop the entries that an operator has removed while they waited in its process.

Its next renewal would find them too. But that comes later, and the source would then give up all of its entries.
"""

from __future__ import annotations

from typing import Final

from streamfw.contracts.supervisor import supervisor_of
from streamfw_redis.client import Client
from streamfw_redis.consume.source import StreamSource
from streamfw_redis.layout import group_keys

_EVERY: Final = 0.5  # seconds between two looks, while a retry waits in the process
NOTICE: Final = 2.0
"""Seconds within which a process drops a removed entry."""


def discarded_key(name: str, group: str) -> bytes:
    """Return the key of the set with the ids of such entries."""
    return group_keys(name, group)[1].replace(b"streamfw:own:", b"streamfw:discarded:", 1)


def watch_discards(client: Client, source: StreamSource) -> None:
    """Watch until the source closes. Nothing is sent while no retry waits."""
    key = discarded_key(source.name, source.subscription.group)
    pump = source.pump

    async def look() -> None:
        if pump.held[0]:
            discarded = await client.call("SMEMBERS", client.key(key))
            if source.out.lose([source.out.rows[one] for one in discarded if one in source.out.rows]):
                pump.hold()
                pump.release(drop=lambda delivery: delivery.lost)
                source.wake()

    supervisor_of(source).repeat("looking for discarded messages", look, _EVERY, first=_EVERY, retry=_EVERY)
