"""The source of a broadcast, which reads its topic from the end without a group, as the reply inbox does."""

from __future__ import annotations

from streamfw.errors import BrokerRefused
from streamfw_kafka.admin.cluster import Cluster

from .replies import ReplySource


class BroadcastSource(ReplySource):
    """The source of a broadcast, which reads its topic from the end without a group, as the source of replies does.

    After a short outage it continues where it was, so there is no gap. See `Broadcasts.open_broadcast`.
    """

    def __init__(self, cluster: Cluster, name: str) -> None:
        super().__init__(cluster)
        self.reply_address = name

    async def reopen(self) -> None:
        """Start reading. Raises `BrokerRefused` if the topic is missing and may not be created."""
        name = self.reply_address
        if not self._settings.create_topics and await self._cluster.leaders(name, fresh=True) is None:
            raise BrokerRefused(f"Kafka: the broadcast needs the topic {name!r}: create it, or set create_topics=true")
        await super().reopen()
