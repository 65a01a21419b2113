"""`QueueSource`: fetches and settles the messages of one subscription to streamfw's queue table.

The core's `TableSource` has the loop of `fetch` (wait, claim, deliver), the renewal of leases, and `settle`. This class
adds when to claim, and the division of keys among processes. A subclass for each *form* adds how a claim keeps other
processes from its rows:

    folder     a claim is                          it is kept by         after a crash, it ends
    lease      a token and an expiry in the rows   renewing the expiry   at the expiry
    rowlock    a transaction that locks the rows   not committing        with the session
    advisory   advisory locks of one session       pinging the session   with the session

The subclass is in ``source.py`` of that folder, and describes itself by a `ClaimForm`. The default is the lease.

- A *tick* is the source's own regular check of its queue. A *poll* checks all idle queues of the process at once.
- With an order or a limit by key, the keys are hashed into *shards*, which the processes (*members*) divide. The
  *permits* of a limit are divided in the same way.
- In a fair queue, a row's priority is its *turn*, the round in which its key is served.
- The *pump* is the subscriber's loop, which runs the handlers.
"""

from __future__ import annotations

import asyncio
import logging
import math
import shlex
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import cast

from streamfw.broker import Delivery, Health, Settlement, Subscription, UnitOfWork, Waiting
from streamfw.brokerkit.leases.claims import ClaimContext, Claimed
from streamfw.brokerkit.leases.rows import RowId
from streamfw.brokerkit.leases.source import CLOSE_TIMEOUT_SECONDS, SourceSettings, TableSource, TableTraits
from streamfw.brokerkit.leases.table import TableStatements
from streamfw.contracts.broadcasts import is_broadcast
from streamfw.contracts.supervisor import supervisor_of
from streamfw.errors import BrokerUnavailable
from streamfw.outcome import RELEASE
from streamfw_postgres.queue import OutboxQueue
from streamfw_postgres.schema.fair import FIRST_TURN
from streamfw_postgres.sessions.pool import HandlerPool

from .claim_cursors import ClaimCursors
from .claiming import Claimer
from .deliveries import PostgresDelivery
from .depth import DepthGauge
from .due_rows import DueMessages
from .group import QueueGroup
from .host import PublishesInTransaction
from .keyed_claims import KeyedClaims
from .keyed_starts import KeyedCursors
from .neighbours import NeighbourCheck
from .polling import STANDS_BY, PollRequest
from .queue_scanner import QueueScanner
from .settling import MessageTable
from .shards import ShardMembership
from .timing import QueueTiming
from .transaction import HandlerTransaction, QueueFacts

log = logging.getLogger("streamfw.postgres")


def has_limit_by_key(subscription: Subscription) -> bool:
    """Return whether a limit counts the handlers of each key, so that one process must have all rows of a key."""
    return subscription.permits is not None and subscription.permits.by_key


@dataclass(frozen=True, kw_only=True)
class ClaimForm:
    """The parts of a `QueueSource` that depend on its form."""

    lease: float
    """The seconds for which a claim is valid without a renewal."""
    owns_keys: bool
    """Whether each key belongs to one process, by its shard."""
    messages: MessageTable
    """Sends the statements that renew and settle rows."""
    table: TableStatements[PostgresDelivery]
    """`messages`, or a wrapper around it."""
    traits: TableTraits
    new_claimer: Callable[[ClaimContext[PostgresDelivery], QueueGroup, ClaimCursors, KeyedClaims | None], Claimer]


class QueueSource(TableSource[PostgresDelivery]):
    """One subscription to a queue of the standard table.

    Its parts are:

    - `_group` has the id of the group, and the connections.
    - `_timing` decides when to claim and to tick, and `_scanner` sends the ticks.
    - `_claimer` sends the claims. They start at `_cursors`, which depend on whether there are `_neighbours`, other
      processes with a backlog.
    - `_messages` renews and settles rows.
    - `_shards` holds this process's shards and permits. It is None if there are none to divide.
    - `_depth` and `_due_reader` serve the metrics and the detection of stalls.
    """

    knows_backlog = True
    _claimer: Claimer
    _timing: QueueTiming

    def __init__(self, group: QueueGroup, form: ClaimForm) -> None:
        host = group.host
        subscription = group.subscription
        settings = SourceSettings(lease=form.lease, poll=host.settings.poll, max_body=host.settings.max_body)
        super().__init__(host, subscription, form.table, settings, form.traits)
        tasks = self._background_tasks
        self._host = host
        self._group = group
        self._messages = form.messages
        self._facts = QueueFacts(host.settings.schema, group.history, group.sql, form.messages.fence)

        # Which rows this process may claim, and where its claims start.
        self._owns_keys = form.owns_keys
        self._shards: ShardMembership | None = None
        self._cursors: ClaimCursors
        keyed_claims = None
        if form.owns_keys:
            self._shards = ShardMembership(self, group, settings, tasks, owns_keys=True)
            self._cursors = KeyedCursors()
            keyed_claims = KeyedClaims(group, self.in_flight, self._cursors, self._shards)
        else:
            self._cursors = ClaimCursors()
            if subscription.permits is not None:
                self._shards = ShardMembership(self, group, settings, tasks, owns_keys=False)
        self._neighbours = NeighbourCheck(host.upkeep.connection, group.sql)

        # How and when it claims.
        self._claimer = form.new_claimer(self._claim_context, group, self._cursors, keyed_claims)
        is_relay = isinstance(subscription.source, OutboxQueue)
        self._timing = QueueTiming(host.poller, asyncio.get_running_loop().time, self._timing_changed, is_relay)
        self._scanner = QueueScanner(
            self._claimer, self._timing, settings.poll, host.scan_connection, self._wakeup.set, tasks
        )

        self._due_reader = DueMessages(group, self._shards if form.owns_keys else None)
        self._depth = DepthGauge(group, tasks)

    @property
    def pool(self) -> HandlerPool:
        """Connections for transactional handlers."""
        return self._host.pool

    @property
    def sent(self) -> int:
        """The number of statements sent on its connections."""
        return self._group.claim_connection.statements + self._group.settle_connection.statements

    async def start(self) -> None:
        """Start renewing, polling and measuring. Called once by `Connection.open`."""
        await self._group.store_fairness()
        await super().start()
        self._depth.start()
        self._host.poller.add(self)
        if self._shards is not None:
            self._shards.start()

    # ------------------------------------------------------------------ fetch

    async def _due_or_wait(self) -> bool:
        """Send a tick if one is due. Return True if a claim is due. Otherwise wait for a change, and return False."""
        delay = self._timing.no_claim_before - time.monotonic()
        if delay > 0.001:  # a busy outbox relay spaces its claims
            await asyncio.sleep(delay)
            return False

        # Without shards or permits, stand by.
        if self._shards is not None and not self._shards.may_claim:
            await self._group.record_seen_if_due(self._register)  # a group that was removed has no shards to gain
            if not self._shards.may_claim:
                await self._wait_for_wakeup(self._group.record_seen_at)  # `on_share_gained` ends this wait
            return False

        await self._clean_up_lost_rows()  # only a member can do that, because the statements check its token
        await self._group.record_seen_if_due(self._register)
        if await self._scanner.tick_if_due():  # the tick counts as an empty claim
            self._cursors.record_empty_claim()
            await self._on_queue_empty()

        if not self._timing.claim_is_due:
            # Rows whose claims were lost still need ticks.
            if self._outcomes.late_successes or self._lost_rows.maybe_running:
                self._timing.resume_ticks()
            await self._wait_for_wakeup(min(self._timing.tick_at, self._group.record_seen_at))
            return False

        # In a backlog, find out whether the cursors may jump over the rows of other processes.
        if self._cursors.last_was_full and self._shards is None and not self._host.pooled:
            await self._neighbours.check(self._group.consumer)
            self._cursors.has_neighbours = self._neighbours.has_neighbours
        return True

    async def _after_claim(self, claimed: Claimed[PostgresDelivery]) -> None:
        """Plan the next claim."""
        is_last_claim = self._timing.plan_next_claim(
            row_count=len(claimed.deliveries),
            was_full=self._cursors.last_was_full,
            skipped_rows=self._cursors.may_have_skipped_rows,
            is_notified=self._host.is_notified,
        )
        if is_last_claim:
            if self._claimer.last_turn != FIRST_TURN:  # the tick stores it for the publishers
                self._timing.resume_ticks()
            await self._on_queue_empty()

    async def _on_queue_empty(self) -> None:
        """Release any resources that were kept for the next claim. Only the row lock form keeps some."""

    def _on_row_free(self, priority: int, row_id: RowId) -> None:
        """Move the cursor back before a row that is available again."""
        self._cursors.rewind_to(priority, cast(int, row_id))

    def wake(self, after: float = 0.0, rescan: bool = False) -> None:
        """Claim after `after` seconds. With `rescan`, also check whether the shares of the processes have changed."""
        if rescan and self._shards is not None:
            self._shards.renew_soon()
        self._timing.woken(after, rescan)

    # ------------------------------------------------------------------ polls

    def poll_request(self, is_extra: bool) -> PollRequest | None:
        """See `PolledSource.poll_request`."""
        if not self._timing.joins_poll(is_extra, self._can_batch, self._scanner.scans_quickly):
            return None
        consumer = self._group.consumer
        paused = self._timing.is_paused
        if self._owns_keys and self._shards is not None:
            shards = self._shards.claimable
            return PollRequest(consumer, shards, paused, self.in_flight.tokens()) if shards else None
        # Another process is the leader.
        is_standby = self.candidate is not None and self in self.candidate.standby_sources
        return PollRequest(consumer, STANDS_BY if is_standby else None, paused)

    def on_poll_result(self, has_ready_rows: bool, needs_tick: bool, sent_at: float) -> bool:
        """See `PolledSource.on_poll_result`."""
        if has_ready_rows and self.candidate is not None and self.candidate.is_standby:
            self.candidate.changed.set()  # the leader may be gone
        return self._timing.on_poll_result(has_ready_rows, needs_tick, sent_at, self._can_batch, self._is_claiming)

    @property
    def _can_batch(self) -> bool:
        """Whether its next claim could share a statement with other queues. Only the lease form can do that."""
        return False

    # ----------------------------------------------------------------- shards

    def on_share_gained(self) -> None:
        """Claim at once. The rows of new shards may be anywhere, so start from the beginning of the queue."""
        assert self._shards is not None
        if self._owns_keys:
            self._messages.record_membership(self._shards.row.key)
            self._cursors.clear()
        self._timing.start_over()

    def on_share_lost(self) -> None:
        """Treat all in-flight rows as lost, because other processes have their keys now."""
        if not self._owns_keys:
            return  # only permits are lost, and the leases are still ours
        log.warning("%r: other processes have its keys now; what is out is lost", self.subscription)
        self.lose_all_rows()

    def leave_share(self, seconds: float) -> None:
        """Leave its keys and permits to the other processes for some time, because its handlers cannot start."""
        if self._shards is not None:
            self._shards.leave_temporarily(seconds)

    async def release_unstarted(self, ids: set[RowId]) -> None:
        """Release those of these rows whose handlers do not run, so that other processes can have them."""

        def is_selected(delivery: Delivery) -> bool:
            return cast(PostgresDelivery, delivery).id in ids

        if self._owns_keys:
            waiting = self.pump.take_waiting(is_selected)
            queued = self.pump.take_back(is_selected)
            self.requeue([*waiting, *map(Waiting, queued)])
            await self._flush_requeued()
        elif queued := self.pump.take_back(is_selected):
            await self.settle([Settlement(delivery, RELEASE) for delivery in queued])

    def _check_leases(self) -> None:
        """Treat the rows whose lease or shards have expired as lost.

        A source that owns its keys checks only the expiry of its shards, because no other process claims from them. And
        if a single row were given up, later rows of its key would overtake it.
        """
        self._renewer.warn_if_late(self.subscription)
        share_valid_until = math.inf
        if self._shards is not None:
            if self._shards.valid_until < time.monotonic():
                self._shards.lose_all()
                self.on_share_lost()
            share_valid_until = self._shards.valid_until
        self._renewer.lose_expired(self.pump, has_leases=not self._owns_keys, until=share_valid_until)

    # ----------------------------------------------------------------- settle

    def _after_settling(self) -> None:
        """Also claim again if a key that claims have skipped has few messages in flight now."""
        super()._after_settling()
        if self._claimer.keyed_claims is not None and self._claimer.keyed_claims.has_cooled_key:
            self.wake()

    def transaction_publisher(self) -> PublishesInTransaction:
        """Return a publisher for one handler's transaction."""
        return self._host.transaction_publisher()

    def transaction(self, deliveries: Sequence[Delivery]) -> AbstractAsyncContextManager[UnitOfWork]:
        """See `Source.transaction`."""
        self._check_open()
        rows = cast("Sequence[PostgresDelivery]", deliveries)
        return HandlerTransaction(self, self._facts, self.pool, self.transaction_publisher(), rows)

    # ------------------------------------------------------- close and reopen

    async def close(self) -> None:
        """See `Source.close`. If the member's row could not be removed, the host goes on trying."""
        if self._closed:
            return
        try:
            await super().close()
        finally:
            if self._shards is not None:
                self._shards.leave_later(supervisor_of(self._host))

    async def _stop_tasks(self) -> None:
        self._host.poller.discard(self)
        await super()._stop_tasks()

    async def _release_all(self) -> None:
        """Also give up the shards and the lock of the neighbours."""
        await super()._release_all()
        if self._shards is not None:
            await self._shards.leave(timeout=CLOSE_TIMEOUT_SECONDS / 2)
            self.notify_others()
        await self._neighbours.unlock()

    async def _disconnect(self) -> None:
        await self._group.close()

    async def _register(self) -> None:
        """Register the group again, and forget what was known about its queue."""
        await self._group.register()
        if self.forgot is not None and is_broadcast(self.name):
            # Tells the app that broadcasts were missed.
            self.forgot(BrokerUnavailable("its group had to be registered again"))
        await self._group.store_fairness()
        if self._shards is not None:
            self._shards.follow_group()
        self._cursors.clear()
        self._timing.start_over()

    # ----------------------------------------------------------------- health

    def gauges(self) -> Mapping[str, float]:
        """See `Source.gauges`. The depth is at most a few seconds old, and missing at first."""
        return self._depth.read()

    def health(self) -> Health:
        """See `Source.health`."""
        if not (health := super().health()).ok:
            return health
        if self._shards is not None and (trouble := self._shards.trouble).text:
            return Health(False, trouble.text, trouble.state)
        if self._shards is not None and not self._shards.may_claim:
            reason = "standing by: other processes have all keys of this subscription, or its whole limit"
            return Health(True, reason, "standby")
        if self._timing.is_paused:
            words = shlex.join(["resume", self.subscription.name, "--group", self.subscription.group])
            return Health(True, f"paused in the database, until `streamfw {words}`", "paused")
        return Health(True)

    @property
    def _must_wait(self) -> bool:
        return super()._must_wait or (self._shards is not None and not self._shards.may_claim)
