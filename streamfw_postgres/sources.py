"""Opens the sources that claim rows, from the standard table or from a table of the service."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final
from weakref import WeakValueDictionary

from streamfw.broker import Source, Subscription
from streamfw.brokerkit.leases.suspects import Neighbour
from streamfw.brokerkit.leases.term import term_of
from streamfw.brokerkit.own_tables import QueueTable
from streamfw.errors import BrokerRefused

from .access import Access
from .consume.first_groups import register_siblings
from .consume.host import Host
from .consume.polling import BurstTimer
from .consume.queue_source import QueueSource
from .history.tables import HISTORY, KEEP_SQL
from .lease.batching import Batchers
from .lease.source import LeaseSource
from .limits import pool_mistakes, subscription_mistakes
from .own.opening import OwnTables
from .publish.notifications import address_of
from .queue import CONNECTIONS, Queue, form_of, history_of
from .schema.identifiers import placed
from .shared.store import PostgresLogs
from .waking import Waking

if TYPE_CHECKING:
    from streamfw.brokerkit.own_tables.source import RowSource


_COPYING: Final = 3600.0  # seconds allowed for copying the messages that were kept for the first groups of a name


def _addresses(subscription: Subscription) -> set[str]:
    """Return the names in notifications that concern a subscription."""
    name = subscription.name
    table = subscription.source
    return {name, address_of(table, name)} if isinstance(table, QueueTable) else {name}


class QueueSources:
    """Registers groups, opens their sources, and lets notifications wake those sources.

    `host` is the connection, which each source gets. `opened` has the sources that are not closed yet.
    """

    def __init__(self, host: Host, access: Access, waking: Waking, own_tables: OwnTables, logs: PostgresLogs) -> None:
        self._host = host
        self._access = access
        self._waking = waking
        self._own_tables = own_tables
        self._logs = logs
        self._settings = access.settings
        self.batchers = Batchers(access.quick, access.settings.schema, waking.poller, access.tasks)
        self.opened: list[QueueSource | RowSource] = []
        self._subscribing = WeakValueDictionary[str, asyncio.Lock]()
        self._burst_timer = BurstTimer(self._wake_tables, access.settings.poll)
        waking.on_silent_commits(self._look_at_tables)
        for database in {access.database, access.database.direct}:
            database.watch.listeners.append(self._reconnected)

    def _reconnected(self, is_another: bool) -> None:
        for source in self.opened:
            source.reconnected(is_another)

    def check(self, subscription: Subscription) -> None:
        """Raise `BrokerRefused` if the connection cannot serve this subscription beside its open ones."""
        self._access.check_open()
        if mistakes := subscription_mistakes(subscription, self._settings) + self._pool_mistakes(subscription):
            raise BrokerRefused(f"{subscription!r}: {'; '.join(mistakes)}")

    def _pool_mistakes(self, subscription: Subscription) -> list[str]:
        """Check that the pool is large enough for all transactional handlers with row locks, because each of them holds
        a session while it runs."""
        if not subscription.transactional or form_of(subscription, self._settings.form) != "rowlock":
            return []
        opened = [source.subscription for source in self.opened]
        locking = [other for other in opened if form_of(other, self._settings.form) == "rowlock"]
        return pool_mistakes([*locking, subscription], self._settings.pool_size)

    async def register_together(self, subscriptions: Sequence[Subscription]) -> None:
        """Register the groups of each name in one step, so that each gets the messages that were kept so far."""
        role = self._access.shared("registering groups", _COPYING)
        await register_siblings(role, self._settings.schema, subscriptions)

    async def subscribe(self, subscription: Subscription) -> int:
        """Register a group in the standard table, and return the id of its row in the table ``consumer``."""
        access = self._access
        name = subscription.name
        group = subscription.group
        # The groups of one name are registered in the order of the calls, because the first gets the kept messages.
        async with self._subscribing.setdefault(name, asyncio.Lock()):
            await self._logs.leave_log(name, group)
            role = access.shared("subscribing")
            consumer: int = await role.value(access.statements.subscribe, name, group, subscription.dead_letter)
        if (history := history_of(subscription)) is not None:
            await access.require(HISTORY)
            await access.publishing.fetch(placed(KEEP_SQL, self._settings.schema), history.days)
        return consumer

    async def open(self, subscription: Subscription) -> Source:
        """Return a source that has begun. Raises `BrokerError`."""
        self.check(subscription)
        source: QueueSource | RowSource
        # Advisory locks belong to the whole database, so an election's name includes the schema and the table.
        scope = self._waking.channel
        if isinstance(subscription.source, QueueTable):
            source = await self._own_tables.source(subscription, subscription.source)
            scope += f" {self._own_tables.oids[subscription.source.table]}"
        else:
            source = self._standard_source(subscription, await self.subscribe(subscription))
        self.check(subscription)  # other sources may have opened meanwhile
        self.opened.append(source)
        try:
            await source.begin()
        except BaseException:
            await source.close()
            raise
        for address in _addresses(subscription):
            self._waking.wakes.add(address, source)
        # With an order or a limit, a leader may be unable to take a message that this process could take.
        if subscription.ordered_by is None and subscription.permits is None:
            self._waking.candidate.add(source, scope)
        self._waking.listen()
        return source

    def _standard_source(self, subscription: Subscription, consumer: int) -> QueueSource:
        queue = subscription.source if isinstance(subscription.source, Queue) else Queue(subscription.name)
        lease = float(queue.lease if queue.lease is not None else self._settings.lease)
        form = form_of(subscription, self._settings.form)
        if form == "rowlock":
            from .rowlock.source import RowLockSource
            from .rowlock.statements import LockStatements

            statements = LockStatements(self._settings.schema)
            connections = queue.connections or CONNECTIONS
            return RowLockSource(self._host, subscription, consumer, lease, statements, connections)
        if form == "advisory":
            from .advisory.locks import AdvisoryLocks
            from .advisory.source import AdvisorySource
            from .rowlock.source import IDLE

            connect = self._access.database.connect_direct
            locks = AdvisoryLocks(subscription, connect, self._access.quick, max(lease, IDLE))
            return AdvisorySource(self._host, subscription, consumer, lease, locks)
        return LeaseSource(self._host, subscription, consumer, term_of(lease), self.batchers)

    def forget(self, source: Neighbour) -> None:
        """Stop waking a source that was closed."""
        for one in self.opened:
            if one is source:
                for address in _addresses(one.subscription):
                    self._waking.wakes.discard(address, source)
                self._waking.candidate.discard(one)
        self.opened = [one for one in self.opened if one is not source]

    def _look_at_tables(self) -> None:
        """Look for rows that came without a notification. The connection's poller does this for the standard table."""
        if self._own_tables.oids:
            self._burst_timer.begin()

    def _wake_tables(self) -> None:
        for source in self.opened:
            if isinstance(source.subscription.source, QueueTable) and source not in self._waking.candidate.asleep:
                source.wake()

    def stop_looking(self) -> None:
        """Stop the timer that wakes the sources of the service's tables."""
        self._burst_timer.stop()
