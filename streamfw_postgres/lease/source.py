"""The source that claims a queue's rows by lease: it writes a token and an expiry into each row, and renews the expiry
while handlers run.

`QueueSource` does most of that work. This module adds *batching*: a source that keeps up with its queue sends its
claims and acknowledgements in one statement with the other sources of the process. A source with a backlog sends its
own statements.
"""

from __future__ import annotations

from streamfw.broker import Subscription
from streamfw.brokerkit.leases.claims import Claimed
from streamfw.brokerkit.leases.lock_waiters import LockWaiters
from streamfw_postgres.consume.deliveries import PostgresDelivery
from streamfw_postgres.consume.host import SourceHost
from streamfw_postgres.consume.queue_source import QueueSource

from .batching import BatchedQueue, Batchers

__all__ = ["LeaseSource"]


class LeaseSource(QueueSource):
    """One subscription to a queue whose rows are claimed by lease.

    It uses these parts of `QueueSource`:
    - `_claimer` sends the claims, through the batcher if its `batched` is set.
    - `_messages` settles rows, through the batcher if its `batched_ack` is set.
    - `_timing` estimates the queue's load, and decides when to claim.
    - `_shards` has the shares of the keys that this process owns. It is None unless the subscriber divides its keys
      among processes.
    - `pump` is the subscriber's loop, which buffers deliveries and runs their handlers.
    """

    def __init__(
        self, connection: SourceHost, subscription: Subscription, consumer: int, lease: float, batchers: Batchers
    ) -> None:
        super().__init__(connection, subscription, consumer, lease)
        self._batched = BatchedQueue(batchers.ordered if self._owns_keys else batchers.unordered)
        self.pump.on_crowded = self._on_buffer_full
        if subscription.locks is not None:
            # The subscriber locks keys. Rows whose key is locked, the "waiters", are left in the table.
            self._claimer.waiters = LockWaiters(self._claimer, subscription.locks, self.in_flight)

    @property
    def _can_batch(self) -> bool:
        # A claim that must first check for locked keys needs its own statement.
        return self._batched.is_open and not self._claimer.expects_waiters

    async def _claim(self, limit: int, max_bytes: int) -> Claimed[PostgresDelivery]:
        """Claim rows, through the batcher if possible, and decide whether the next acknowledgements are batched too."""
        should_batch = self._timing.batches_claim(self._can_batch)
        self._claimer.batched = self._batched if should_batch else None
        batched_before = self._batched.claim_count
        if self._shards is None:
            claimed = await self._claimer.claim(limit, max_bytes)
        else:
            async with self._shards.claim_lock:
                claimed = await self._claimer.claim(limit, max_bytes)

        was_batched = self._batched.claim_count > batched_before
        if was_batched and self._batched.is_open:
            # The batcher would have been left after a long scan. So the queue has few dead rows.
            self._scanner.record_short_scan()
        # The claim had to be sent alone after all, so stay away from the batcher for a while.
        if should_batch and not was_batched:
            self._batched.suspend_batching()
            self._timing.record_unbatched_claim()
        # The source keeps up if the claim has left no ready row behind.
        keeps_up = was_batched and (claimed.is_last or not claimed.found_rows)
        if keeps_up:
            self._timing.record_no_backlog()
        # Acknowledgements wait for the next claim only if the buffer has room for that claim, and no history is kept.
        self._batch_acks(keeps_up and self._history is None and self.pump.has_room_after(len(claimed.deliveries)))
        return claimed

    def _batch_acks(self, should_batch: bool) -> None:
        """Let acknowledgements wait for the next batched claim, or send them at once from now on."""
        if should_batch:
            self._messages.batched_ack = self._batched.batcher.acknowledge
        elif self._messages.batched_ack is not None:
            self._messages.batched_ack = None
            self._batched.batcher.flush_acks()
