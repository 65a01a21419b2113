"""The lease form: a claim writes a token and an expiry into each row, and renews the expiry while handlers run."""

from __future__ import annotations

from streamfw.brokerkit.leases.claims import Claimed
from streamfw.contracts.subscription import LEAST_ROOM

from .combined import Share
from .deliveries import PostgresDelivery
from .queue_source import QueueSource

__all__ = ["LeaseSource"]


class LeaseSource(QueueSource):
    """One subscription to a queue, in the lease form. Without a backlog, it claims together with the others."""

    _share: Share

    async def begin(self) -> None:
        """See `TableSource.begin`."""
        self.pump.on_crowded = self._crowded
        exchanges = self._connection.exchanges
        self._share = self._claimer.share = Share(exchanges.keyed if self._keyed else exchanges.plain)
        await super().begin()

    @property
    def _claims_from_beginning(self) -> bool:
        return (self._caught_up or self._was_short) and self._share.is_open

    async def _claim(self, limit: int, max_bytes: int) -> Claimed[PostgresDelivery]:
        share, open_before = self._share, len(self.out.rows)
        share.wanted, share.used = self._claims_from_beginning, False
        if self._shards is None:
            claimed = await self._claimer.claim(limit, max_bytes)
        else:
            async with self._shards.claiming:
                claimed = await self._claimer.claim(limit, max_bytes)
        self._was_short = claimed.last
        keeps_up = share.used and (claimed.last or not claimed.some)
        self._caught_up = self._caught_up or keeps_up
        # A pump that is nearly full fetches again only after a settlement, so that must not wait for a claim.
        has_room = limit - len(claimed.deliveries) >= LEAST_ROOM * (limit + open_before)
        if keeps_up and has_room and self._history is None:
            self._messages.exchange = share.exchange
        elif self._messages.exchange is not None:
            self._messages.exchange = None
            share.exchange.hurry()
        if share.used and share.is_open:
            self._ticks.walk_was_short()
        if share.wanted and not share.used:  # the poll has relied on this claim to see all rows
            share.stay_alone()
            self._ticks.within(0.0)
        return claimed
