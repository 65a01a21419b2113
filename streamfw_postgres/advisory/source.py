"""Source for the advisory form on the standard table.

With order by key, a claim locks the keys of the first rows, and goes on with keys that it has. It passes over a key
that has many open rows or waits for a retry, here or in ``held_key``. The table has no index by key, so it reads all
waiting rows of such keys, and of those that other processes have. A claim that found nothing in this way is not
repeated for a while.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from typing import cast

import asyncpg

from streamfw.broker import Delivery, Subscription
from streamfw.brokerkit.leases.rows import Claim, RowId
from streamfw.brokerkit.leases.table import Table
from streamfw_postgres.consume.claiming import Claimer
from streamfw_postgres.consume.deliveries import PostgresDelivery
from streamfw_postgres.consume.host import Host
from streamfw_postgres.consume.queue_source import QueueSource
from streamfw_postgres.consume.settling import MessageTable
from streamfw_postgres.queue import history_of

from .locks import AdvisoryLocks, LockedTable
from .statements import AdvisoryStatements


class _AdvisoryClaimer(Claimer):
    source: AdvisorySource

    async def _rows(self, want: int, claim: Claim, inline: int) -> tuple[list[asyncpg.Record], bool]:
        claim.token = 0
        return await self.source.lock(want, inline)


class AdvisorySource(QueueSource):
    """One subscription to a queue, in the advisory form."""

    _claimer: _AdvisoryClaimer
    _claimer_type = _AdvisoryClaimer
    _orders_by_shards = False
    _holds_lanes = True

    def __init__(
        self, connection: Host, subscription: Subscription, consumer: int, lease: float, locks: AdvisoryLocks
    ) -> None:
        self._locks = locks
        self._advisory = AdvisoryStatements(connection.settings.schema, history_of(subscription))
        super().__init__(connection, subscription, consumer, lease, self._advisory)
        self._claimer.source = self
        self._ordered = subscription.ordered_by is not None
        self._of_row: dict[RowId, tuple[int | None, ...]] = {}
        self._retried: set[RowId] = set()
        self._passed: set[str | None] = set()
        self._scan_at = 0.0
        self.pump.on_crowded = self._crowded
        self._note_consumer()

    def _note_consumer(self) -> None:
        if self._ordered:
            self._messages.holder = self._claimer.consumer, 0

    async def _register(self) -> None:
        await super()._register()
        self._note_consumer()

    def _new_table(self, lease: float) -> Table[PostgresDelivery]:
        role = self._locks.role
        self._messages = MessageTable(role, role, self._upkeep, self._sql, self.subscription, lease)
        return LockedTable(self._messages, self._locks, acks_lost=False)

    async def begin(self) -> None:
        """See `TableSource.begin`."""
        await self._locks.begin(
            self._home, self, lambda: [lock for row_id in self.out.rows for lock in self._of_row.get(row_id, ())]
        )
        await super().begin()

    async def lock(self, want: int, inline: int) -> tuple[list[asyncpg.Record], bool]:
        """Lock and read rows. Also return whether there may be more."""
        async with self._locks.claiming() as room:
            if room <= 0:
                self._crowded()
                return [], False
            self._of_row = {row_id: locks for row_id, locks in self._of_row.items() if row_id in self.out.rows}
            spared = {**dict.fromkeys(self.out.rows), **self._spared()}
            if self._ordered:
                ids = await self._lock_keys(min(want, max(1, room // 2)), spared)
            else:
                ranges = self._range_starts.ranges(time.monotonic())
                values = self._claimer.consumer, min(want, room), list(spared), *ranges
                ids = self._noted(await self._locks.lock(self._advisory.lock_rows, *values))
            read = self._advisory.read_ordered if self._ordered else self._advisory.read
            more = bool(ids) and (self._ordered or len(ids) == min(want, room))
            return await self._locks.role.fetch(read, ids, inline) if ids else [], more

    async def _lock_keys(self, want: int, spared: Mapping[RowId, str | None]) -> list[int]:
        began = time.monotonic()
        self._passed = self._busy_keys()
        if (
            self._passed
            and began < self._scan_at
            and self._passed == {row.key for row in self.out.rows.values()} - {None}
        ):
            self.wake(self._scan_at - began)
            return []
        ids = set(spared)
        keys = {*spared.values(), *self._passed} - {None}
        while found := await self._locks.lock(self._advisory.lock_keys, self._claimer.consumer, want, ids, keys):
            if locked := self._noted(found):
                return locked
            keys |= {key for _, key, _ in found} - {None}
            ids |= {row_id for _, key, row_id in found if key is None}
        self._scan_at = began + 20 * (time.monotonic() - began)
        return []

    def _noted(self, found: Sequence[asyncpg.Record]) -> list[int]:
        """Note the locks of each row. Return the locked rows, and of a key only those before its first other one."""
        of_key = {key: lock for lock, key, row_id in found if row_id is None}
        ids = []
        stopped = set()
        for lock, key, row_id in found:
            if lock is None:
                stopped.add(key)
            elif row_id is not None and (key is None or key not in stopped):
                self._of_row[row_id] = lock, of_key.get(key)
                ids.append(row_id)
        return ids

    def _busy_keys(self) -> set[str | None]:
        self._retried.intersection_update(self.out.rows)
        return self.out.busy_keys(self._retried)

    def note_attempt(self, delivery: Delivery) -> None:
        """See `Source.note_attempt`."""
        super().note_attempt(delivery)
        self._retried.add(cast(PostgresDelivery, delivery).id)

    @property
    def _must_wait(self) -> bool:
        return super()._must_wait or self._locks.full

    def _after_settling(self) -> None:
        super()._after_settling()
        self._locks.settled()
        if self._passed and not self._passed <= self._busy_keys():
            self.wake()

    async def _disconnect(self) -> None:
        await self._locks.close()
        await super()._disconnect()
