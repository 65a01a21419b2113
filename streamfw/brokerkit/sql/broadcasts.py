"""Broadcasts in the standard table, where each listening process has a temporary group."""

from __future__ import annotations

from functools import partial
from typing import Final

from streamfw.broker import Source, Subscription
from streamfw.contracts.broadcasts import BROADCAST_PREFIX, ListenerGroups, is_broadcast
from streamfw.errors import BrokerUnavailable

from .connection import SqlConnection
from .database import SECOND, Session

_GONE: Final = "select id from streamfw_consumer where substr(queue, 1, ?) = ? and (grp = ? or seen < ?)"
_ORPHANED: Final = """
select consumer from (select distinct consumer from streamfw_message) used
where not exists (select 1 from streamfw_consumer c where c.id = used.consumer)"""


class SqlBroadcasts(ListenerGroups, SqlConnection):
    """A `SqlConnection` with broadcasts."""

    async def open_broadcast(self, subscription: Subscription) -> Source:
        """See `Broadcasts.open_broadcast`."""
        return await self.open(subscription)

    def reconnected(self, is_another: bool) -> None:
        """See `SqlConnection.reconnected`. Another server may lack the last messages."""
        super().reconnected(is_another)
        for source in self.sources:
            if source.forgot is not None and is_broadcast(source.name):
                source.forgot(BrokerUnavailable("the connection to the database was replaced"))

    async def remove_listeners(self, group: str, unread: float) -> None:
        """See `ListenerGroups.remove_listeners`. It reads first, because there is seldom anything to write."""

        async def find(session: Session) -> list[int]:
            before = await session.now() - int(unread * SECOND)
            rows = await session.rows(_GONE, [len(BROADCAST_PREFIX), BROADCAST_PREFIX, group, before])
            if rows and self.database.dialect.lock:  # with several writers, a publish can commit after a removal
                rows = [*rows, *await session.rows(_ORPHANED, [])]
            return [row[0] for row in rows]

        self.check_open()
        for consumer in await self.database.read(find):
            await self.database.write(partial(_remove, consumer=consumer))


async def _remove(session: Session, consumer: int) -> None:
    await session.run("delete from streamfw_consumer where id = ?", [consumer])
    await session.run("delete from streamfw_message where consumer = ?", [consumer])
