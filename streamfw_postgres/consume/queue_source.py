"""Source for a queue table, the base of all forms.

`timing` decides when it claims. It has no sessions of its own: claims and settlements each take a shared one, and
`upkeep` renews.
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
from streamfw.brokerkit.leases.source import CLOSING, TableSource
from streamfw.brokerkit.leases.table import Table
from streamfw.contracts.broadcasts import is_broadcast
from streamfw.contracts.supervisor import supervisor_of
from streamfw.errors import BrokerUnavailable
from streamfw.outcome import RELEASE
from streamfw.util.program import program
from streamfw_postgres.history.tables import KEEP_SQL
from streamfw_postgres.queue import OutboxQueue, Queue, history_of
from streamfw_postgres.schema.fair import FIRST_TURN
from streamfw_postgres.schema.identifiers import placed
from streamfw_postgres.schema.members import ALL_SHARDS
from streamfw_postgres.sessions.pool import HandlerPool
from streamfw_postgres.sessions.shared import SharedConnection

from .claiming import Claimer
from .deliveries import PostgresDelivery
from .depth import DepthGauge
from .due import DueMessages
from .host import Host, PublishesInTransaction
from .keyed_claims import KeyedClaims
from .keyed_starts import KeyedStarts
from .neighbours import Neighbours
from .polling import STANDS_BY, Poll
from .range_starts import RangeStarts
from .settling import LOCK_TIMEOUT, MessageTable
from .shards import Shards
from .statements import Statements
from .ticks import Ticks
from .timing import ClaimTiming
from .transaction import HandlerTransaction, QueueFacts

log = logging.getLogger("streamfw.postgres")
# Seconds that giving turns to a backlog may take.
_MAKING_FAIR = 3600.0
# Seconds between two notes that this group is read. If it was removed meanwhile, it is registered again.
_SEEN = 60.0


class QueueSource(TableSource[PostgresDelivery]):
    """One subscription to a queue of the standard table. Each form derives from this class."""

    knows_backlog = True
    _claimer: Claimer
    _timing: ClaimTiming
    _messages: MessageTable
    _claimer_type = Claimer
    _orders_by_shards = True

    def __init__(
        self, connection: Host, subscription: Subscription, consumer: int, lease: float, sql: Statements | None = None
    ) -> None:
        self.subscription = subscription
        self._connection = connection
        name = subscription.name
        settings = connection.settings
        history = history_of(subscription)
        self._history = history
        plain = connection.statements
        sql = sql or (plain if history is None else Statements(settings.schema, history))
        self._sql = sql
        self._facts = QueueFacts(settings.schema, history, sql, self._fence)
        self._settles = SharedConnection(f"settling for {name!r}", connection.sessions, patience=LOCK_TIMEOUT)
        self._claims = connection.shared(f"claiming from {name!r}")
        upkeep = connection.upkeep
        self._upkeep = upkeep
        permits = subscription.permits
        ordered = subscription.ordered_by is not None and self._orders_by_shards
        self._keyed = ordered or (permits is not None and permits.by_key)
        self._range_starts = KeyedStarts() if self._keyed else RangeStarts()
        self._neighbours = Neighbours(upkeep.role, sql)
        table = self._new_table(lease)
        super().__init__(connection, subscription, table, lease, settings.poll)
        parts = table, self.out, self._outcomes, subscription, lease, settings.max_body
        self._claimer = self._claimer_type(self._claims, sql, self._range_starts, *parts)
        self._claimer.consumer = consumer
        self._shards = self._new_shards(consumer, lease) if ordered or permits is not None else None
        if self._shards is not None and isinstance(self._range_starts, KeyedStarts):
            self._claimer.keyed = KeyedClaims(self._claims, sql, self.out, self._range_starts, self._shards)
        self._stores_pauses = subscription.ordered_by is not None
        by_key = self._keyed or subscription.ordered_by is not None
        self._due = DueMessages(connection, self._place, by_key, advisory=not sql.leased)
        self._depth = DepthGauge(upkeep, self._chores)
        self._depth.consumer = consumer
        clock = asyncio.get_running_loop().time
        is_relay = isinstance(subscription.source, OutboxQueue)
        self._timing = ClaimTiming(connection.poller, clock, self._timing_changed, is_relay)
        self._ticks = Ticks(self._claimer, self._timing, self._poll, connection.looking, self._signal.set, self._chores)
        self._seen_at = upkeep.next(clock(), _SEEN)

    def _new_table(self, lease: float) -> Table[PostgresDelivery]:
        self._messages = MessageTable(self._settles, self._claims, self._upkeep, self._sql, self.subscription, lease)
        return self._messages

    def _new_shards(self, consumer: int, lease: float) -> Shards:
        return Shards(
            self._settles,
            self._upkeep,
            self._sql,
            self.out,
            consumer,
            lease,
            self._poll,
            keyed=self._keyed,
            address=self._connection.address if self._keyed else 0,
            permits=self.subscription.permits,
            gained=self._gained_keys,
            lost=self._lost_keys,
            give_back=self._give_back_unbegun,
            tell=lambda: self._connection.available(self.name),
        )

    @property
    def pool(self) -> HandlerPool:
        """Connections for transactional handlers."""
        return self._connection.pool

    @property
    def sent(self) -> int:
        """The number of statements sent on its connections."""
        return self._claims.statements + self._settles.statements

    async def begin(self) -> None:
        """Start renewing. Called once by `Connection.open`."""
        await self._set_fair()
        await super().begin()
        self._depth.start()
        self._connection.poller.add(self)
        if self._shards is not None:
            self._shards.start(self._chores)

    # ------------------------------------------------------------------ fetch

    async def _may_claim(self) -> bool:
        if (pause := self._timing.spaced_until - time.monotonic()) > 0.001:
            await asyncio.sleep(pause)
            return False
        if self._shards is not None and not self._shards.ready:
            await self._note_seen()  # a group that was removed has no shards to gain
            if not self._shards.ready:
                await self._idle(self._seen_at)  # until it gains some
            return False
        await self._end_what_was_lost()  # by the current member, whose token is checked
        await self._note_seen()
        if await self._ticks.send_if_due():
            self._range_starts.short()
            await self._found_nothing()
        if not self._timing.claim_is_due:
            if self._outcomes.late or self._lost_rows.maybe_at_work:
                self._timing.needs_ticks()
            await self._idle(min(self._timing.tick_at, self._seen_at))
            return False
        if self._range_starts.full and self._shards is None and not self._connection.pooled:
            await self._neighbours.look(self._claimer.consumer)
            self._range_starts.shared = self._neighbours.exist
        return True

    async def _after_claim(self, claimed: Claimed[PostgresDelivery]) -> None:
        rows = len(claimed.deliveries)
        starts = self._range_starts
        if self._timing.plan_next_claim(rows, starts.full, starts.passed, self._connection.is_notified):
            if self._claimer.turn != FIRST_TURN:  # the tick tells it to the publishers
                self._timing.needs_ticks()
            await self._found_nothing()

    def _free(self, priority: int, row_id: RowId) -> None:
        self._range_starts.lower(priority, cast(int, row_id))

    async def _found_nothing(self) -> None:
        """Release what was kept for the next claim."""

    def to_poll(self, is_extra: bool) -> Poll | None:
        """See `Polled.to_poll`."""
        if not self._timing.joins_poll(is_extra, self._can_batch, self._ticks.scans_quickly):
            return None
        consumer = self._claimer.consumer
        paused = self._timing.is_paused
        if self._keyed and self._shards is not None:
            shards = self._shards.claimable
            return Poll(consumer, shards, paused, self.out.tokens()) if shards else None
        stands_by = self.candidate is not None and self in self.candidate.asleep
        return Poll(consumer, STANDS_BY if stands_by else None, paused)

    @property
    def _can_batch(self) -> bool:
        """Whether its next claim could share a statement with other queues."""
        return False

    def polled(self, ready: bool, needs_tick: bool, sent: float) -> bool:
        """See `Polled.polled`."""
        if ready and self.candidate is not None and self.candidate.stands_by:
            self.candidate.changed.set()  # the leader may be gone
        return self._timing.polled(ready, needs_tick, sent, self._can_batch, self.isolation.claiming)

    async def _note_seen(self) -> None:
        """Note once per minute that this group is read. If somebody has removed it, register it again."""
        now = asyncio.get_running_loop().time()
        if now < self._seen_at:
            return
        self._seen_at = self._upkeep.next(now, _SEEN)
        if not await self._upkeep.seen(self._claimer.consumer, self.subscription.group):
            log.warning("%r was forgotten while it runs, and is registered again", self.subscription)
            await self._register()
        if self._history is not None:
            await self._claims.fetch(placed(KEEP_SQL, self._connection.settings.schema), self._history.days)

    def wake(self, after: float = 0.0, rescan: bool = False) -> None:
        """See `TableSource.wake`."""
        if rescan and self._shards is not None:
            self._shards.look()
        self._timing.woken(after, rescan)

    # ----------------------------------------------------------------- shards

    def _gained_keys(self) -> None:
        """Claim from the new shards, from the beginning of the queue."""
        assert self._shards is not None
        if self._shards.keyed:
            self._messages.member = self._messages.holder = self._shards.member
            self._range_starts.clear()
        self._timing.started_over()

    def leave_share(self, seconds: float) -> None:
        """Leave its keys and permits to the other processes for some time, because its handlers cannot begin."""
        if self._shards is not None:
            self._shards.stay_away(seconds)

    def _lost_keys(self) -> None:
        if not self._keyed:
            return  # only permits are lost, and the leases are still ours
        log.warning("%r: other processes have its keys now; what is out is lost", self.subscription)
        self.lost(self.out.lose(list(self.out.rows.values())))

    async def _give_back_unbegun(self, ids: set[int]) -> None:
        """Give back those of these rows that do not run, so that other processes can have them."""

        def wanted(delivery: Delivery) -> bool:
            return cast(PostgresDelivery, delivery).id in ids

        if self._keyed:
            self.put_back([*self.pump.take_waiting(wanted), *map(Waiting, self.pump.take_back(wanted))])
            await self._store_put_back()
        elif taken := self.pump.take_back(wanted):
            await self.settle([Settlement(delivery, RELEASE) for delivery in taken])

    def _lose_what_lapsed(self) -> None:
        """With keys, the shards count instead of the leases, because no other process claims from them, and a row that
        was lost alone would be overtaken."""
        self._renewer.warn_if_late(self.subscription)
        if (shards := self._shards) is not None and shards.until < time.monotonic():
            shards.lose()
            self._lost_keys()
        self._renewer.lose_lapsed(self.pump, not self._keyed, math.inf if shards is None else shards.until)

    # ---------------------------------------------------------------- settle

    def _after_settling(self) -> None:
        """Also check whether a hot key has so few messages left that its next ones can be claimed."""
        super()._after_settling()
        if self._claimer.keyed is not None and self._claimer.keyed.cooled:
            self.wake()

    def transaction_publisher(self) -> PublishesInTransaction:
        """Return a publisher for one handler's transaction."""
        return self._connection.transaction_publisher()

    def _fence(self) -> tuple[int, ...]:
        """See `QueueFacts.fence`."""
        return self._messages.member or ()

    def transaction(self, deliveries: Sequence[Delivery]) -> AbstractAsyncContextManager[UnitOfWork]:
        """See `Source.transaction`."""
        self._check_open()
        rows = cast("Sequence[PostgresDelivery]", deliveries)
        return HandlerTransaction(self, self._facts, self.pool, self.transaction_publisher(), rows)

    # ------------------------------------------------------------------ end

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

    async def _give_back(self) -> None:
        await super()._give_back()
        if self._shards is not None:
            await self._shards.leave(timeout=CLOSING / 2)
            self._connection.available(self.name)
        await self._neighbours.leave()

    async def _disconnect(self) -> None:
        await asyncio.gather(self._claims.close(), self._settles.close())

    async def _register(self) -> None:
        """Register the group again, which may have another id now."""
        name = self.subscription.name
        group = self.subscription.group
        consumer = await self._claims.value(self._sql.register_group, name, group)
        self._claimer.consumer = consumer
        self._depth.consumer = consumer
        if self.forgot is not None and is_broadcast(name):
            self.forgot(BrokerUnavailable("its group had to be registered again"))
        await self._set_fair()
        if self._shards is not None:
            self._shards.consumer = consumer
            self._shards.look()
        self._range_starts.clear()
        self._timing.started_over()

    async def _set_fair(self) -> None:
        """Tell publishers whether messages without a priority get a turn."""
        source = self.subscription.source
        fair = isinstance(source, Queue) and source.fair
        if fair and self._claimer.keyed is not None:
            self._claimer.keyed.has_turns = True
        if await self._claims.value(self._sql.usual_priority, self._claimer.consumer, fair):
            patient = self._connection.shared(f"making {self.name!r} fair", _MAKING_FAIR)
            await patient.fetch(self._sql.make_fair, self._claimer.consumer)

    def gauges(self) -> Mapping[str, float]:
        """See `Source.gauges`. The depth is at most a few seconds old, and missing at first."""
        return self._depth.read()

    def health(self) -> Health:
        """See `Source.health`."""
        if not (health := super().health()).ok:
            return health
        if self._shards is not None and (sharing := self._shards.trouble).text:
            return Health(False, sharing.text, sharing.state)
        if self._shards is not None and not self._shards.ready:
            reason = "standing by: other processes have all keys of this subscription, or its whole limit"
            return Health(True, reason, "standby")
        if self._timing.is_paused:
            return Health(True, f"paused in the database, until `{program()} resume`", "paused")
        return Health(True)

    @property
    def _must_wait(self) -> bool:
        return super()._must_wait or (self._shards is not None and not self._shards.ready)

    def _place(self) -> tuple[int, int]:
        """Return the id of the group, and the shards that this process may claim from."""
        shards = self._shards.claimable if self._keyed and self._shards is not None else ALL_SHARDS
        return self._claimer.consumer, shards
