"""`AdvisorySource`: claims rows of streamfw's queue table by advisory locks instead of leases.

It extends `QueueSource`, and replaces how rows are claimed (`lock_and_read`). `AdvisoryLocks` has the session that
holds the locks.

With order by key, a claim locks the keys of the first rows, and continues with the keys that it has locked before. It
skips a *busy* key: one that has many in-flight rows or waits for a retry. It also skips a key that the table
``held_key`` stops until its retry is due.

The table has no index by key, so the claim must walk over all waiting rows of skipped keys, and of the keys that other
processes have. Such a scan is expensive. If it has found nothing, it is not repeated for a while.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from typing import cast

import asyncpg

from streamfw.broker import Delivery, Subscription
from streamfw.brokerkit.leases.rows import Claim, RowId
from streamfw.brokerkit.leases.table import TableStatements
from streamfw_postgres.consume.claiming import Claimer
from streamfw_postgres.consume.deliveries import PostgresDelivery
from streamfw_postgres.consume.host import SourceHost
from streamfw_postgres.consume.queue_source import QueueSource
from streamfw_postgres.consume.settling import MessageTable
from streamfw_postgres.queue import history_of

from .locks import AdvisoryLockedTable, AdvisoryLocks
from .statements import AdvisoryStatements


class _AdvisoryClaimer(Claimer):
    """A `Claimer` that takes advisory locks instead of leases."""

    source: AdvisorySource

    async def _send_claim(self, limit: int, claim: Claim, max_inline_bytes: int) -> tuple[list[asyncpg.Record], bool]:
        claim.token = 0  # an advisory claim writes no token
        return await self.source.lock_and_read(limit, max_inline_bytes)


class AdvisorySource(QueueSource):
    """One subscription to a queue, in the advisory form."""

    _claimer: _AdvisoryClaimer
    _claimer_type = _AdvisoryClaimer
    _orders_by_shards = False
    _rows_lock_their_key = True

    def __init__(
        self, connection: SourceHost, subscription: Subscription, consumer_id: int, lease: float, locks: AdvisoryLocks
    ) -> None:
        self._locks = locks
        self._advisory_sql = AdvisoryStatements(connection.settings.schema, history_of(subscription))
        super().__init__(connection, subscription, consumer_id, lease, self._advisory_sql)
        self._claimer.source = self
        self._is_ordered = subscription.ordered_by is not None
        self._locks_by_row: dict[RowId, tuple[int | None, ...]] = {}  # the row's own lock, and that of its key or None
        self._retried_ids: set[RowId] = set()  # in-flight rows that were tried again in this process
        self._skipped_keys: set[str | None] = set()  # the busy keys that the last claim has skipped
        self._next_scan_at = 0.0  # monotonic time before which a scan that found nothing is not repeated
        self.pump.on_crowded = self._on_buffer_full
        self._update_holder()

    def _update_holder(self) -> None:
        """Tell `_messages` the group's current id, under which it writes the rows of ``held_key``.

        The second value would be the token of a shard's owner. This form has no shards, so it is 0.
        """
        if self._is_ordered:
            self._messages.holder = self._claimer.consumer, 0

    async def _register(self) -> None:
        await super()._register()
        self._update_holder()

    def _new_table(self, lease: float) -> TableStatements[PostgresDelivery]:
        lock_connection = self._locks.connection
        self._messages = MessageTable(
            lock_connection, lock_connection, self._maintenance, self._sql, self.subscription, lease
        )
        return AdvisoryLockedTable(self._messages, self._locks, acks_lost_rows=False)

    async def start(self) -> None:
        """See `TableSource.start`."""
        await self._locks.start(
            self._owner,
            self,
            lambda: [lock for row_id in self.in_flight.rows for lock in self._locks_by_row.get(row_id, ())],
        )
        await super().start()

    async def lock_and_read(self, limit: int, max_inline_bytes: int) -> tuple[list[asyncpg.Record], bool]:
        """Lock and read up to `limit` rows. Return them, and whether there may be more."""
        async with self._locks.exclusive_for_claim() as capacity:
            if capacity <= 0:
                self._on_buffer_full()
                return [], False
            self._locks_by_row = {
                row_id: locks for row_id, locks in self._locks_by_row.items() if row_id in self.in_flight.rows
            }
            rows_to_skip = {**dict.fromkeys(self.in_flight.rows), **self._rows_to_skip()}
            if self._is_ordered:
                # A row may need two locks: its own and its key's.
                ids = await self._lock_keys(min(limit, max(1, capacity // 2)), rows_to_skip)
            else:
                ranges = self._cursors.ranges(time.monotonic())
                values = self._claimer.consumer, min(limit, capacity), list(rows_to_skip), *ranges
                ids = self._record_locks(await self._locks.take_locks(self._advisory_sql.lock_rows, *values))
            read_sql = self._advisory_sql.read_ordered if self._is_ordered else self._advisory_sql.read
            may_have_more = bool(ids) and (self._is_ordered or len(ids) == min(limit, capacity))
            return await self._locks.connection.fetch(read_sql, ids, max_inline_bytes) if ids else [], may_have_more

    async def _lock_keys(self, limit: int, rows_to_skip: Mapping[RowId, str | None]) -> list[int]:
        """Lock the keys of the first rows, and those rows. Return the ids of the locked rows.

        If other processes have all these keys, try again with the rows behind them.
        """
        started_at = time.monotonic()
        self._skipped_keys = self._busy_keys()
        # The last scan has found nothing, and all keys in flight are still busy. So wait before the next scan.
        if (
            self._skipped_keys
            and started_at < self._next_scan_at
            and self._skipped_keys == {row.key for row in self.in_flight.rows.values()} - {None}
        ):
            self.wake(self._next_scan_at - started_at)
            return []
        skipped_ids = set(rows_to_skip)
        skipped_keys = {*rows_to_skip.values(), *self._skipped_keys} - {None}
        while records := await self._locks.take_locks(
            self._advisory_sql.lock_keys, self._claimer.consumer, limit, skipped_ids, skipped_keys
        ):
            if locked := self._record_locks(records):
                return locked
            # Other processes have all these keys and rows. Skip them too.
            skipped_keys |= {key for _, key, _ in records} - {None}
            skipped_ids |= {row_id for _, key, row_id in records if key is None}
        # Wait 20 times as long as this scan took, so that fruitless scans take at most a twentieth of the time.
        self._next_scan_at = started_at + 20 * (time.monotonic() - started_at)
        return []

    def _record_locks(self, records: Sequence[asyncpg.Record]) -> list[int]:
        """Record the locks of each row, and return the ids of the locked rows.

        `records` has (lock, key, id) for each row, and the same without an id for each key. The lock is None if another
        session has it. A key's rows count only up to the first row that could not be locked, because later rows would
        overtake it.
        """
        lock_by_key = {key: lock for lock, key, row_id in records if row_id is None}
        ids = []
        blocked_keys = set()
        for lock, key, row_id in records:
            if lock is None:
                blocked_keys.add(key)
            elif row_id is not None and (key is None or key not in blocked_keys):
                self._locks_by_row[row_id] = lock, lock_by_key.get(key)
                ids.append(row_id)
        return ids

    def _busy_keys(self) -> set[str | None]:
        """Return the keys that have many in-flight rows, or rows that wait behind a retry."""
        self._retried_ids.intersection_update(self.in_flight.rows)
        return self.in_flight.busy_keys(self._retried_ids)

    def note_attempt(self, delivery: Delivery) -> None:
        """See `Source.note_attempt`."""
        super().note_attempt(delivery)
        self._retried_ids.add(cast(PostgresDelivery, delivery).id)

    @property
    def _must_wait(self) -> bool:
        return super()._must_wait or self._locks.is_full

    def _after_settling(self) -> None:
        """Also release the locks of the settled rows, and claim again if a skipped key is no longer busy."""
        super()._after_settling()
        self._locks.request_unlock()
        if self._skipped_keys and not self._skipped_keys <= self._busy_keys():
            self.wake()

    async def _disconnect(self) -> None:
        await self._locks.close()
        await super()._disconnect()
