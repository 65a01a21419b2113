"""Limits by key: claims leave out the keys of which another process has rows, as ordered claims do."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from streamfw.broker import Subscription
from streamfw.brokerkit.leases.rows import Claim, RowId
from streamfw.brokerkit.own_tables.rows import Spared, TableRow

from .database import Database, Record, Session, chunks
from .layout import Layout
from .queues import Queues
from .standard_rows import StandardRows


class KeyedRows(StandardRows):
    """The rows of a subscription with a limit by key. One process at a time has rows of a key, in any order."""

    def __init__(self, database: Database, queues: Queues, layout: Layout, subscription: Subscription, lease: float):
        super().__init__(database, queues, layout, subscription, lease)
        self._ordered = True

    async def _rows_of(self, session: Session, records: Sequence[Record], claim: Claim) -> list[TableRow]:
        rows = await super()._rows_of(session, records, claim)
        for row in rows:
            row.lane = None
        return rows

    async def _held_keys(self, session: Session, now: int, spared: Spared, ours: Collection[RowId]) -> list[object]:
        """The lock of a handler's transaction replaces its lease, and holds the key too."""
        keys = await super()._held_keys(session, now, spared, ours)
        if self._dialect.lock and self._subscription.transactional:
            sql = "select id, message_key from streamfw_message where consumer = ? and leased_until between 0 and ? "
            lapsed = await session.rows(sql + "and message_key is not null", [self.consumer, now])
            for some in chunks([row for row in lapsed if row[0] not in ours]):
                ids = self.layout.among([row[0] for row in some])
                free = await self._ids(session, [ids], self._dialect.skip_locked)
                keys += [key for row_id, key in some if row_id not in free]
        return keys
