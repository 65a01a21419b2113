"""`LeaseSource`: claims rows of streamfw's queue table by lease. This is the default form.

A claim is one statement, which writes a token and an expiry into its rows and commits (`Claimer`). Until the expiry, no
other process claims them. Nothing else holds the rows, so the source needs no session of its own, and `Renewer` must
move the expiry forward while a handler runs. A settlement is another statement, which checks the token
(`MessageTable`). With an order by key, each key belongs to one process (`ShardMembership`).

Only this form has *batching*: a source that keeps up with its queue sends its claims and acknowledgements in one
statement with the other sources of the process. A source with a backlog sends its own statements.
"""

from __future__ import annotations

from functools import partial

from streamfw.broker import Subscription
from streamfw.brokerkit.leases.claims import Claimed
from streamfw.brokerkit.leases.source import TableTraits
from streamfw_postgres.consume.claiming import Claimer
from streamfw_postgres.consume.deliveries import PostgresDelivery
from streamfw_postgres.consume.group import QueueGroup
from streamfw_postgres.consume.host import SourceHost
from streamfw_postgres.consume.queue_source import ClaimForm, QueueSource, has_limit_by_key
from streamfw_postgres.consume.settling import MessageTable

from .batching import BatchedQueue, Batchers

__all__ = ["LeaseSource"]


class LeaseSource(QueueSource):
    """One subscription to a queue whose rows are claimed by lease. `term` is the duration of a lease, in seconds."""

    def __init__(
        self, host: SourceHost, subscription: Subscription, consumer: int, term: float, batchers: Batchers
    ) -> None:
        group = QueueGroup(host, subscription, consumer)
        is_ordered = subscription.ordered_by is not None
        owns_keys = is_ordered or has_limit_by_key(subscription)
        self._batched = BatchedQueue(batchers.ordered if owns_keys else batchers.unordered)
        messages = MessageTable(group, term, batched=self._batched)
        form = ClaimForm(
            lease=term,
            owns_keys=owns_keys,
            messages=messages,
            table=messages,
            traits=TableTraits(stores_delays=is_ordered, requeues_for_room=True),
            new_claimer=partial(Claimer, batched=self._batched, leaves_waiters=True),
        )
        super().__init__(group, form)

    @property
    def _can_batch(self) -> bool:
        # A claim that must first check for locked keys needs its own statement.
        return self._batched.is_open and not self._claimer.expects_waiters

    async def _claim(self, limit: int, max_bytes: int) -> Claimed[PostgresDelivery]:
        """Claim rows, through the batcher if possible, and decide whether the next acknowledgements are batched too."""
        should_batch = self._timing.batches_claim(self._can_batch)
        self._batched.batch_claims(should_batch)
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
        acks_may_wait = keeps_up and self._group.history is None and self.pump.has_room_after(len(claimed.deliveries))
        self._batched.batch_acks(acks_may_wait)
        return claimed
