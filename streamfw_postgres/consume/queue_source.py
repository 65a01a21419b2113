"""`QueueSource`: fetches and settles the messages of one subscription to streamfw's queue table.

It is the base class of all three *forms* of claims: by lease, row lock and advisory lock. The core's `TableSource` has
the fetch loop, and calls the hooks here: `_may_claim` before each claim, and `_after_claim` after it. This class mostly
connects the parts of this package.

- A `consumer` is the id of the group's row in the table ``consumer``.
- A *tick* is the source's own regular check of its queue. A *poll* checks all idle queues of the process at once.
- With an order or a limit by key, the keys are hashed into *shards*, which the processes (*members*) divide. The
  *permits* of a limit are divided in the same way.
- In a fair queue, a row's priority is its *turn*, the round in which its key is served.
- The *pump* is the subscriber's loop, which runs the handlers.

The source has no sessions of its own: claims and settlements each borrow a shared one, and `SourceMaintenance` renews
the leases.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from typing import cast

from streamfw.broker import Delivery, Health, Settlement, Subscription, UnitOfWork, Waiting
from streamfw.brokerkit.leases.claims import Claimed
from streamfw.brokerkit.leases.rows import RowId
from streamfw.brokerkit.leases.source import CLOSE_TIMEOUT_SECONDS, TableSource
from streamfw.brokerkit.leases.table import TableStatements
from streamfw.contracts.broadcasts import is_broadcast
from streamfw.contracts.supervisor import supervisor_of
from streamfw.errors import BrokerUnavailable
from streamfw.outcome import RELEASE
from streamfw.util.program import program_name
from streamfw_postgres.history.tables import KEEP_HISTORY_SQL
from streamfw_postgres.queue import OutboxQueue, Queue, history_of
from streamfw_postgres.schema.fair import FIRST_TURN
from streamfw_postgres.schema.identifiers import with_schema
from streamfw_postgres.schema.shards import ALL_SHARDS
from streamfw_postgres.sessions.pool import HandlerPool
from streamfw_postgres.sessions.shared import SharedConnection

from .claim_cursors import ClaimCursors
from .claiming import Claimer
from .deliveries import PostgresDelivery
from .depth import DepthGauge
from .due_rows import DueMessages
from .host import PublishesInTransaction, SourceHost
from .keyed_claims import KeyedClaims
from .keyed_starts import KeyedCursors
from .neighbours import NeighbourCheck
from .polling import STANDS_BY, PollRequest
from .queue_scanner import QueueScanner
from .settling import LOCK_TIMEOUT, MessageTable
from .shards import ShardMembership
from .statements import Statements
from .timing import QueueTiming
from .transaction import HandlerTransaction, QueueFacts

log = logging.getLogger("streamfw.postgres")
# Seconds that it may take to give each message of a backlog its turn in a fair queue.
_MAKE_FAIR_TIMEOUT_SECONDS = 3600.0
# Seconds between two records that this group is read. If it was removed meanwhile, it is registered again.
_SEEN_INTERVAL_SECONDS = 60.0


class QueueSource(TableSource[PostgresDelivery]):
    """One subscription to a queue of the standard table. Each form derives from this class.

    Its parts are:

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
    _messages: MessageTable
    _claimer_type = Claimer
    _orders_by_shards = True  # with False, the form keeps the order by its own means

    def __init__(
        self,
        connection: SourceHost,
        subscription: Subscription,
        consumer: int,
        lease: float,
        sql: Statements | None = None,
    ) -> None:
        self.subscription = subscription
        self._connection = connection
        name = subscription.name
        settings = connection.settings
        history = history_of(subscription)
        self._history = history
        default_sql = connection.statements
        sql = sql or (default_sql if history is None else Statements(settings.schema, history))
        self._sql = sql
        self._facts = QueueFacts(settings.schema, history, sql, self._fence)
        self._settle_connection = SharedConnection(
            f"settling for {name!r}", connection.sessions, lock_wait=LOCK_TIMEOUT
        )
        self._claim_connection = connection.shared(f"claiming from {name!r}")
        maintenance = connection.upkeep
        self._maintenance = maintenance
        permits = subscription.permits
        orders_by_shards = subscription.ordered_by is not None and self._orders_by_shards
        # Whether each key belongs to one process.
        self._owns_keys = orders_by_shards or (permits is not None and permits.by_key)
        self._cursors = KeyedCursors() if self._owns_keys else ClaimCursors()
        self._neighbours = NeighbourCheck(maintenance.connection, sql)
        table = self._new_table(lease)
        super().__init__(connection, subscription, table, lease, settings.poll)
        claimer_args = table, self.in_flight, self._outcomes, subscription, lease, settings.max_body
        self._claimer = self._claimer_type(self._claim_connection, sql, self._cursors, *claimer_args)
        self._claimer.consumer = consumer
        # None unless processes share the keys or the permits of a limit.
        self._shards = self._new_shards(consumer, lease) if orders_by_shards or permits is not None else None
        if self._shards is not None and isinstance(self._cursors, KeyedCursors):
            self._claimer.keyed_claims = KeyedClaims(
                self._claim_connection, sql, self.in_flight, self._cursors, self._shards
            )
        self._stores_delays = subscription.ordered_by is not None
        by_key = self._owns_keys or subscription.ordered_by is not None
        self._due_reader = DueMessages(connection, self._consumer_and_shards, by_key, advisory=not sql.uses_leases)
        self._depth = DepthGauge(maintenance, self._background_tasks)
        self._depth.consumer = consumer
        clock = asyncio.get_running_loop().time
        is_relay = isinstance(subscription.source, OutboxQueue)
        self._timing = QueueTiming(connection.poller, clock, self._timing_changed, is_relay)
        self._scanner = QueueScanner(
            self._claimer,
            self._timing,
            self._poll_seconds,
            connection.scan_connection,
            self._wakeup.set,
            self._background_tasks,
        )
        # When `_record_seen` is due, by the loop's clock.
        self._record_seen_at = maintenance.next_aligned_time(clock(), _SEEN_INTERVAL_SECONDS)

    def _new_table(self, lease: float) -> TableStatements[PostgresDelivery]:
        """Return the table through which rows are renewed and settled. Other forms override this."""
        self._messages = MessageTable(
            self._settle_connection, self._claim_connection, self._maintenance, self._sql, self.subscription, lease
        )
        return self._messages

    def _new_shards(self, consumer: int, lease: float) -> ShardMembership:
        return ShardMembership(
            self._settle_connection,
            self._maintenance,
            self._sql,
            self.in_flight,
            consumer,
            lease,
            self._poll_seconds,
            owns_keys=self._owns_keys,
            address=self._connection.address if self._owns_keys else 0,
            permits=self.subscription.permits,
            on_gained=self._on_shards_gained,
            on_lost=self._on_shards_lost,
            release_rows=self._release_unstarted,
            notify_members=lambda: self._connection.notify_available(self.name),
        )

    @property
    def pool(self) -> HandlerPool:
        """Connections for transactional handlers."""
        return self._connection.pool

    @property
    def sent(self) -> int:
        """The number of statements sent on its connections."""
        return self._claim_connection.statements + self._settle_connection.statements

    async def start(self) -> None:
        """Start renewing. Called once by `Connection.open`."""
        await self._store_fairness()
        await super().start()
        self._depth.start()
        self._connection.poller.add(self)
        if self._shards is not None:
            self._shards.start(self._background_tasks)

    # ------------------------------------------------------------------ fetch

    async def _may_claim(self) -> bool:
        """Return whether to claim now.

        Before returning False, wait until the answer may have changed. Sends a tick if one is due.
        """
        if (delay := self._timing.no_claim_before - time.monotonic()) > 0.001:  # a busy outbox relay spaces its claims
            await asyncio.sleep(delay)
            return False
        # Without shards or permits, stand by.
        if self._shards is not None and not self._shards.may_claim:
            await self._record_seen()  # a group that was removed has no shards to gain
            if not self._shards.may_claim:
                await self._wait_for_wakeup(self._record_seen_at)  # until it gains some
            return False
        await self._clean_up_lost_rows()  # by the current member, whose token is checked
        await self._record_seen()
        if await self._scanner.tick_if_due():
            self._cursors.record_empty_claim()
            await self._on_queue_empty()
        if not self._timing.claim_is_due:
            # Rows whose claims were lost still need ticks.
            if self._outcomes.late_successes or self._lost_rows.maybe_running:
                self._timing.stop_idling()
            await self._wait_for_wakeup(min(self._timing.tick_at, self._record_seen_at))
            return False
        # In a backlog, find out whether the cursors may jump over the rows of other processes.
        if self._cursors.last_was_full and self._shards is None and not self._connection.pooled:
            await self._neighbours.check(self._claimer.consumer)
            self._cursors.has_neighbours = self._neighbours.has_neighbours
        return True

    async def _after_claim(self, claimed: Claimed[PostgresDelivery]) -> None:
        """Plan the next claim."""
        row_count = len(claimed.deliveries)
        cursors = self._cursors
        if self._timing.plan_next_claim(
            row_count, cursors.last_was_full, cursors.may_have_skipped_rows, self._connection.is_notified
        ):
            if self._claimer.last_turn != FIRST_TURN:  # the tick stores it for the publishers
                self._timing.stop_idling()
            await self._on_queue_empty()

    def _on_row_free(self, priority: int, row_id: RowId) -> None:
        """Move the cursor back before a row that is available again."""
        self._cursors.rewind_to(priority, cast(int, row_id))

    async def _on_queue_empty(self) -> None:
        """Release any resources that were kept for the next claim. A hook for subclasses."""

    def poll_request(self, is_extra: bool) -> PollRequest | None:
        """See `PolledSource.poll_request`."""
        if not self._timing.joins_poll(is_extra, self._can_batch, self._scanner.scans_quickly):
            return None
        consumer = self._claimer.consumer
        paused = self._timing.is_paused
        if self._owns_keys and self._shards is not None:
            shards = self._shards.claimable
            return PollRequest(consumer, shards, paused, self.in_flight.tokens()) if shards else None
        # Another process is the leader.
        is_standby = self.candidate is not None and self in self.candidate.standby_sources
        return PollRequest(consumer, STANDS_BY if is_standby else None, paused)

    @property
    def _can_batch(self) -> bool:
        """Whether its next claim could share a statement with other queues."""
        return False

    def on_poll_result(self, has_ready_rows: bool, needs_tick: bool, sent_at: float) -> bool:
        """See `PolledSource.on_poll_result`."""
        if has_ready_rows and self.candidate is not None and self.candidate.is_standby:
            self.candidate.changed.set()  # the leader may be gone
        return self._timing.on_poll_result(
            has_ready_rows, needs_tick, sent_at, self._can_batch, self.isolation.is_claiming
        )

    async def _record_seen(self) -> None:
        """Record once per minute that this group is read. If it was removed meanwhile, register it again."""
        now = asyncio.get_running_loop().time()
        if now < self._record_seen_at:
            return
        self._record_seen_at = self._maintenance.next_aligned_time(now, _SEEN_INTERVAL_SECONDS)
        if not await self._maintenance.record_seen(self._claimer.consumer, self.subscription.group):
            log.warning("%r was forgotten while it runs, and is registered again", self.subscription)
            await self._register()
        if self._history is not None:
            await self._claim_connection.fetch(
                with_schema(KEEP_HISTORY_SQL, self._connection.settings.schema), self._history.days
            )

    def wake(self, after: float = 0.0, rescan: bool = False) -> None:
        """Claim after `after` seconds. With `rescan`, also check whether the shares of the processes have changed."""
        if rescan and self._shards is not None:
            self._shards.renew_soon()
        self._timing.woken(after, rescan)

    # ----------------------------------------------------------------- shards

    def _on_shards_gained(self) -> None:
        """Claim from the new shards, from the beginning of the queue."""
        assert self._shards is not None
        if self._shards.owns_keys:
            self._messages.member = self._messages.holder = self._shards.member  # settlements check this membership
            self._cursors.clear()
        self._timing.start_over()

    def leave_share(self, seconds: float) -> None:
        """Leave its keys and permits to the other processes for some time, because its handlers cannot start."""
        if self._shards is not None:
            self._shards.leave_temporarily(seconds)

    def _on_shards_lost(self) -> None:
        """Treat all in-flight rows as lost, because other processes have their keys now."""
        if not self._owns_keys:
            return  # only permits are lost, and the leases are still ours
        log.warning("%r: other processes have its keys now; what is out is lost", self.subscription)
        self.drop_lost(self.in_flight.lose(list(self.in_flight.rows.values())))

    async def _release_unstarted(self, ids: set[int]) -> None:
        """Release those of these rows whose handlers do not run, so that other processes can have them."""

        def is_selected(delivery: Delivery) -> bool:
            return cast(PostgresDelivery, delivery).id in ids

        if self._owns_keys:
            self.requeue([*self.pump.take_waiting(is_selected), *map(Waiting, self.pump.take_back(is_selected))])
            await self._flush_requeued()
        elif unstarted := self.pump.take_back(is_selected):
            await self.settle([Settlement(delivery, RELEASE) for delivery in unstarted])

    def _check_leases(self) -> None:
        """Treat the rows whose lease or shards have expired as lost.

        A source that owns its keys checks only the expiry of its shards, because no other process claims from them. And
        if a single row were given up, later rows of its key would overtake it.
        """
        self._renewer.warn_if_late(self.subscription)
        if (shards := self._shards) is not None and shards.valid_until < time.monotonic():
            shards.lose_all()
            self._on_shards_lost()
        self._renewer.lose_expired(self.pump, not self._owns_keys, math.inf if shards is None else shards.valid_until)

    # ---------------------------------------------------------------- settle

    def _after_settling(self) -> None:
        """Also check whether a key that claims have skipped now has so few messages in flight that its next ones can be
        claimed.
        """
        super()._after_settling()
        if self._claimer.keyed_claims is not None and self._claimer.keyed_claims.has_cooled_key:
            self.wake()

    def transaction_publisher(self) -> PublishesInTransaction:
        """Return a publisher for one handler's transaction."""
        return self._connection.transaction_publisher()

    def _fence(self) -> tuple[int, ...]:
        """Return the consumer and the token of this member, which each settlement checks.

        Empty without shards of keys.
        """
        return self._messages.member or ()

    def transaction(self, deliveries: Sequence[Delivery]) -> AbstractAsyncContextManager[UnitOfWork]:
        """See `Source.transaction`."""
        self._check_open()
        rows = cast("Sequence[PostgresDelivery]", deliveries)
        return HandlerTransaction(self, self._facts, self.pool, self.transaction_publisher(), rows)

    # ---------------------------------------------------------------- close

    async def close(self) -> None:
        """See `Source.close`."""
        if self._closed:
            return
        try:
            await super().close()
        finally:
            if self._shards is not None:
                self._shards.leave_later(supervisor_of(self._connection))

    async def _stop_tasks(self) -> None:
        self._connection.poller.discard(self)
        await super()._stop_tasks()

    async def _release_all(self) -> None:
        """Also give up the shards and the lock of the neighbours."""
        await super()._release_all()
        if self._shards is not None:
            await self._shards.leave(timeout=CLOSE_TIMEOUT_SECONDS / 2)
            self._connection.notify_available(self.name)
        await self._neighbours.unlock()

    async def _disconnect(self) -> None:
        await asyncio.gather(self._claim_connection.close(), self._settle_connection.close())

    async def _register(self) -> None:
        """Register the group again, which may have another id now."""
        name = self.subscription.name
        group = self.subscription.group
        consumer = await self._claim_connection.value(self._sql.register_group, name, group)
        self._claimer.consumer = consumer
        self._depth.consumer = consumer
        if self.forgot is not None and is_broadcast(name):
            # Tells the app that broadcasts were missed.
            self.forgot(BrokerUnavailable("its group had to be registered again"))
        await self._store_fairness()
        if self._shards is not None:
            self._shards.consumer = consumer
            self._shards.renew_soon()
        self._cursors.clear()
        self._timing.start_over()

    async def _store_fairness(self) -> None:
        """Store for the publishers whether the queue is fair.

        If it becomes fair, give its waiting messages their turns.
        """
        source = self.subscription.source
        is_fair = isinstance(source, Queue) and source.fair
        if is_fair and self._claimer.keyed_claims is not None:
            self._claimer.keyed_claims.has_turns = True
        # The statement ends the fairness of a queue that should not be fair. It returns true if the queue has to be
        # made fair.
        if await self._claim_connection.value(self._sql.usual_priority, self._claimer.consumer, is_fair):
            slow_connection = self._connection.shared(f"making {self.name!r} fair", _MAKE_FAIR_TIMEOUT_SECONDS)
            await slow_connection.fetch(self._sql.make_fair, self._claimer.consumer)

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
            return Health(True, f"paused in the database, until `{program_name()} resume`", "paused")
        return Health(True)

    @property
    def _must_wait(self) -> bool:
        return super()._must_wait or (self._shards is not None and not self._shards.may_claim)

    def _consumer_and_shards(self) -> tuple[int, int]:
        """Return the id of the group, and the shards that this process may claim from."""
        shards = self._shards.claimable if self._owns_keys and self._shards is not None else ALL_SHARDS
        return self._claimer.consumer, shards
