"""The lease form: a claim writes a token and an expiry into each row, and renews the expiry while handlers run."""

from __future__ import annotations

from streamfw.brokerkit.leases.claims import Claimed

from .deliveries import PostgresDelivery
from .queue_source import QueueSource

__all__ = ["LeaseSource"]


class LeaseSource(QueueSource):
    """One subscription to a queue, in the lease form."""

    async def begin(self) -> None:
        """See `TableSource.begin`."""
        self.pump.on_crowded = self._crowded
        await super().begin()

    async def _claim(self, limit: int, max_bytes: int) -> Claimed[PostgresDelivery]:
        if self._shards is None:
            return await self._claimer.claim(limit, max_bytes)
        async with self._shards.claiming:
            return await self._claimer.claim(limit, max_bytes)
