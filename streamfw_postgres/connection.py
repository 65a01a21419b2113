"""An open connection to a Postgres broker."""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Awaitable, Mapping, Sequence
from typing import Any
from weakref import WeakValueDictionary

import asyncpg

from streamfw.broker import Connection, Health, Source, Subscription
from streamfw.brokerkit.combining import Combined
from streamfw.brokerkit.leases.line import Line
from streamfw.brokerkit.leases.suspects import Neighbour
from streamfw.brokerkit.leases.term import term_of
from streamfw.brokerkit.own_tables import QueueTable
from streamfw.brokerkit.own_tables.decoding import RowBodies
from streamfw.brokerkit.own_tables.groups import DatabaseGroups
from streamfw.brokerkit.own_tables.locked import LockedSource
from streamfw.brokerkit.own_tables.routes import TableRoutes
from streamfw.brokerkit.own_tables.source import RowSource
from streamfw.contracts.store.few_connections import FewConnections, Purpose
from streamfw.contracts.store.outbox import Emitting
from streamfw.contracts.store.transactions import Transactions
from streamfw.errors import BrokerClosed, BrokerError, BrokerRefused, BrokerUnavailable, PublishError
from streamfw.features.shared.options import Shared
from streamfw.message import Outgoing
from streamfw_postgres.advisory.locks import AdvisoryLocks
from streamfw_postgres.advisory.source import AdvisorySource
from streamfw_postgres.consume.combined import Exchanges
from streamfw_postgres.consume.first_groups import register_siblings
from streamfw_postgres.consume.lease import LeaseSource
from streamfw_postgres.consume.polling import Echo, Poller
from streamfw_postgres.consume.queue_source import QueueSource
from streamfw_postgres.consume.statements import Statements
from streamfw_postgres.consume.transaction import PooledTransaction
from streamfw_postgres.consume.upkeep import Upkeep
from streamfw_postgres.publish.emit_slots import READY, EmitSlots
from streamfw_postgres.publish.emitting import emit
from streamfw_postgres.publish.in_transaction import TransactionPublisher
from streamfw_postgres.publish.notifications import (
    CHECK_EVERY,
    CHECK_WITHIN,
    Listener,
    Notifier,
    Wakes,
    address_of,
    channel_of,
    shared_wakes,
)
from streamfw_postgres.publish.publisher import PostgresPublisher, failure
from streamfw_postgres.publish.statements import statements_of
from streamfw_postgres.rowlock.source import IDLE, RowLockSource
from streamfw_postgres.rowlock.statements import LockStatements
from streamfw_postgres.schema.identifiers import placed, quoted
from streamfw_postgres.schema.migrate import migrated
from streamfw_postgres.schema.migrations import check_version, current_version, refuse_read_only
from streamfw_postgres.schema.queues import QUEUES
from streamfw_postgres.sessions.database import Database
from streamfw_postgres.sessions.dedicated import DedicatedConnection
from streamfw_postgres.sessions.pool import HandlerPool
from streamfw_postgres.sessions.shared import SessionPool, SharedConnection
from streamfw_postgres.sessions.turns import IDLE as LISTENING
from streamfw_postgres.store.lending import PostgresSqlStore

from .history.tables import HISTORY, KEEP_SQL
from .inbox.marks import PostgresMarkStore
from .jobs.store import PostgresJobStore
from .limits import QUICK, SLOW, pool_mistakes, room_warnings, subscription_mistakes
from .outbox.relays import PostgresRelayStore
from .outbox.tracked import PostgresTrackedStore
from .own.inserts import TableInserts
from .own.opening import OwnTables
from .own.publishing import TablePublisher
from .own.wakes import TABLE_WAKES
from .queue import CONNECTIONS, Queue, form_of, history_of
from .rates.store import PostgresRateStore
from .scheduling.store import PostgresScheduleStore
from .settings import Settings
from .sqs.store import PostgresSqsStore
from .unique.keys import PostgresUniqueMessages, UniqueKeys
from .unique.tables import UNIQUE
from .wal.change import LogSource
from .wal.readers import LogReaders
from .wal.rows import RowDecoder

__all__ = ["PostgresConnection"]

log = logging.getLogger("streamfw.postgres")
_COPYING = 3600.0  # seconds that copying a backlog for the first groups may take


def _addresses(subscription: Subscription) -> set[str]:
    """Return the names in notifications that concern a subscription."""
    name, table = subscription.name, subscription.source
    return {name, address_of(table, name)} if isinstance(table, QueueTable) else {name}


class PostgresConnection(
    PostgresScheduleStore,
    PostgresUniqueMessages,
    PostgresMarkStore,
    PostgresJobStore,
    PostgresSqlStore,
    PostgresTrackedStore,
    PostgresSqsStore,
    PostgresRelayStore,
    PostgresRateStore,
    Transactions,
    Emitting,
    FewConnections,
    DatabaseGroups,
    Connection,
):
    """Created by `PostgresBroker`. Publishing, listening and renewing have a session each. All other statements share
    a few, and transactional handlers have a pool."""

    parts = frozenset({TABLE_WAKES})

    def __init__(
        self,
        database: Database,
        settings: Settings,
        row_decoders: Mapping[tuple[str, str], RowDecoder] | None = None,
        row_bodies: Mapping[tuple[str, str], RowBodies] | None = None,
        routes: TableRoutes | None = None,
        emit_slots: EmitSlots | None = None,
    ) -> None:
        super().__init__(database)
        self.settings = settings
        self.emit_slots = emit_slots or EmitSlots(settings)
        self.statements = Statements(settings.schema)
        self.lock_statements = LockStatements(settings.schema)
        self.closed = False
        self.pool = HandlerPool(
            database.connect, settings.pool_size, settings.isolation, settings.command_timeout, settings.dsn
        )
        timeout = settings.command_timeout
        self.sessions = SessionPool("claiming and settling", database.connect, QUICK, timeout)
        self._slow = SessionPool("slow work", database.connect, SLOW, timeout)
        self._renewing = SessionPool("renewing", database.connect, 1, timeout)
        self.own_tables = own = OwnTables(self, database, row_bodies or {})
        self.routes, self.inserts = TableRoutes() if routes is None else routes, TableInserts(settings.max_body)
        self._into_tables = TablePublisher(self.inserts, own.sessions, self._published)
        self._pools = self.sessions, self._slow, self._renewing, own.sessions, own.renewing
        self._publishes = DedicatedConnection("publishing", database.connect, timeout)
        self._roles = [self._publishes]
        self._sources: list[QueueSource | RowSource] = []
        self._log = LogReaders(self, database, row_decoders or {})
        self.looking = self.shared("looking at whole queues", timeout)
        self.poller = Poller(self.shared("polling"), settings.schema, settings.poll)
        self._table_echo = Echo(self._wake_tables, settings.poll)
        self.exchanges = Exchanges(self.sessions, self.statements, self.poller)
        self.upkeep = Upkeep(self._renewing, self.looking, self.statements)
        self._purpose: Purpose | None = None
        self._create_publishers()
        self._emitted: dict[str, Combined[Outgoing, PublishError | None]] = {}
        self._wakes = Wakes()
        self._channel = channel_of(settings.schema)
        self._line, self.address = Line(), secrets.randbits(30) | 1
        self._listener: Listener | None = None
        self._opening = asyncio.Lock()
        self._subscribing = WeakValueDictionary[str, asyncio.Lock]()

    def _create_publishers(self) -> None:
        settings = self.settings
        self._notifier = Notifier(self._publishes, settings.schema)
        self._publisher = PostgresPublisher(
            self._publishes,
            self.shared("registering a queue"),
            statements_of(settings.schema),
            settings.max_body,
            self._published,
        )
        self._publisher.logs, self._publisher.append_to_log = self.log_tables, self.append_to_log
        self._unique = UniqueKeys(self._publishes, statements_of(settings.schema), settings)

    def use_few_connections(self, purpose: Purpose) -> None:
        """See `FewConnections`. One session is shared, one is for transactions, and one publishes or listens."""
        self._purpose, self.transaction_turn = purpose, asyncio.Lock()
        self.sessions.share_one_session(self._slow, self._renewing)
        self.own_tables.sessions.share_one_session()
        if purpose == "relaying":
            self._publishes.terminate()
            self._publishes = self.shared("publishing", self.settings.command_timeout)
            self._create_publishers()

    def dedicated(
        self,
        name: str,
        timeout: float | None = None,
        session: dict[str, str] | None = None,
        database: Database | None = None,
    ) -> DedicatedConnection:
        """See `Feature.dedicated`. It connects when it is first used. `session`: its session settings.
        `database`: where to, if not to the primary."""
        connect = (database or self._database).connect_direct
        role = DedicatedConnection(name, connect, timeout or self.settings.command_timeout, session)
        self._roles.append(role)
        return role

    def shared(self, name: str, timeout: float | None = None) -> SharedConnection:
        """See `Feature.shared`."""
        return SharedConnection(name, self.sessions if timeout is None else self._slow, timeout)

    @property
    def pooled(self) -> bool:
        """See `Host.pooled`."""
        return self._database.pooled

    @property
    def publishing(self) -> DedicatedConnection:
        """The connection that publishes. An app without handlers may have no other."""
        return self._publishes

    async def leave(self, role: DedicatedConnection) -> None:
        """Close a connection that is no longer needed."""
        self._roles.remove(role)
        await role.close()

    @property
    def sent(self) -> int:
        """The number of statements sent on all connections."""
        return sum(role.statements for role in self._roles) + sum(pool.statements for pool in self._pools)

    async def begin(self) -> None:
        """See `Connection.begin`. Starts an embedded server, and checks or updates the schema."""
        schema = self.settings.schema
        await self._database.start()
        if self.settings.migrates:
            await migrated(self._database.connect, schema, QUEUES, tries=1)  # the app tries again
            if self.routes:
                await migrated(self._database.connect, schema, TABLE_WAKES, tries=1)

        async def look(connection: asyncpg.Connection) -> tuple[object, ...]:
            await refuse_read_only(connection)
            version, compatible = await current_version(connection, schema, QUEUES)
            check_version(version, compatible, schema, QUEUES.newest)
            return await self._identity(connection)

        identity = await self._publishes.run(look)
        self._wakes = shared_wakes(schema, *identity)

    async def _identity(self, connection: asyncpg.Connection) -> tuple[object, ...]:
        """Identify the schema and its database, so that several apps in a process can share notifications."""
        row = await connection.fetchrow(
            f"select d.oid, current_setting('port'), m.applied_at from pg_database d, {quoted(self.settings.schema)}"
            ".migration m where d.datname = current_database() order by m.version limit 1"
        )
        return tuple(row or ())

    async def expect(self, subscriptions: Sequence[Subscription]) -> Sequence[str]:
        """See `Connection.expect`."""
        self.check_open()
        self._log.expect(subscriptions)
        self._database.needs_primary = True
        few = self._purpose is not None
        warnings = [] if self.pooled else await room_warnings(self._publishes, subscriptions, self.settings, few)
        if self._purpose == "twin" and not self._publishes.busy:
            self._publishes.terminate()  # it connects again when it is used
        if any(not one.elsewhere for one in subscriptions):  # others may only have the right to publish
            await self._publishes.fetch(self.statements.orphans)
            await self._connect_or_release()
            warnings += await self._check_direct()
            await register_siblings(self.shared("registering groups", _COPYING), self.settings.schema, subscriptions)
            self._unique.start_sweeping()
        return warnings

    async def _connect_or_release(self) -> None:
        """Open the sessions that subscribers cannot do without. Apps that kept some would block each other."""
        try:
            await self.upkeep.role.connect()
            await self.shared("starting").connect()
        except BrokerUnavailable as error:
            if not isinstance(error.__cause__, asyncpg.TooManyConnectionsError):
                raise
            self._publishes.terminate()
            for pool in self._pools:
                pool.end_idle()
            raise BrokerUnavailable(
                f"{error}. This app needs at least 3 connections, and has released those that it had: raise "
                "max_connections or the connection limit of the role, or use a pooler"
            ) from error

    async def _check_direct(self) -> list[str]:
        """Return warnings about the way for notifications. Raises `BrokerRefused` for a wrong `direct_url`."""
        polls = f"messages of other processes are found by the poll, every {self.settings.poll:g} s"
        if self.settings.direct_url is None:
            return [f"LISTEN needs a session, which the pooler does not give: {polls}; set direct_url"] * self.pooled
        ours, role = await self._publishes.run(self._identity), self.dedicated("direct_url")
        try:
            same = await role.run(self._identity) == ours
        except BrokerUnavailable as error:
            return [f"{error}: until it works, {polls}"]
        except BrokerRefused as error:
            if not isinstance(error.__cause__, asyncpg.UndefinedTableError):
                raise
            same = False
        finally:
            await self.leave(role)
        if not same:
            raise BrokerRefused("Postgres: direct_url leads to another database than url: give both the same one")
        return []

    # ---------------------------------------------------------------- sources

    async def open(self, subscription: Subscription) -> Source:
        """See `Connection.open`."""
        if isinstance(subscription.source, Shared):
            self._check(subscription)
            return await self.open_shared(subscription)
        if not isinstance(subscription.source, LogSource):
            return await self._open(subscription)
        async with self._opening:
            source = await self._log.open(subscription)
        self.emit_slots.states[subscription.source.slot_of(subscription.group)] = READY
        return source

    async def create_group(self, subscription: Subscription, among: Sequence[Subscription]) -> str | None:
        """See `Connection.create_group`. One slot may serve subscriptions of several names."""
        self.check_open()
        if not isinstance(subscription.source, LogSource):
            return await super().create_group(subscription, among)
        async with self._opening:
            await self._log.create_slots(subscription, among)
        self.emit_slots.states[subscription.source.slot_of(subscription.group)] = READY
        return None

    async def read_table(self, table: QueueTable) -> None:
        """See `DatabaseGroups.read_table`."""
        await self.own_tables.shape(table)

    async def check_table(self, subscription: Subscription, table: QueueTable) -> None:
        """See `DatabaseGroups.check_table`."""
        await self.own_tables.rows(subscription, table)

    async def register_group(self, subscription: Subscription, siblings: Sequence[Subscription]) -> None:
        """See `DatabaseGroups.register_group`."""
        await register_siblings(self.shared("registering groups", _COPYING), self.settings.schema, siblings)
        if isinstance(subscription.source, Shared):
            await self.create_shared(subscription)
        else:
            await self._subscribe(subscription)

    def _check(self, subscription: Subscription) -> None:
        self.check_open()
        if mistakes := subscription_mistakes(subscription, self.settings) + self._too_few(subscription):
            raise BrokerRefused(f"{subscription!r}: {'; '.join(mistakes)}")

    async def _open(self, subscription: Subscription) -> Source:
        self._check(subscription)
        source: QueueSource | RowSource
        where = self._channel  # the locks of lines belong to the whole database
        if isinstance(subscription.source, QueueTable):
            source = await self.own_tables.source(subscription, subscription.source)
            where += f" {self.own_tables.oids[subscription.source.table]}"
        else:
            source = self._source(subscription, await self._subscribe(subscription))
        self._check(subscription)  # others have opened meanwhile
        self._sources.append(source)
        try:
            await source.begin()
        except BaseException:
            await source.close()
            raise
        for address in _addresses(subscription):
            self._wakes.add(address, source)
        if subscription.ordered_by is None and subscription.permits is None:  # others cannot stand in for those
            self._line.add(source, where)
        self._listen()
        return source

    async def _subscribe(self, subscription: Subscription) -> int:
        names = subscription.name, subscription.group, subscription.dead_letter
        async with self._subscribing.setdefault(
            subscription.name, asyncio.Lock()
        ):  # the first group gets what was kept
            await self.leave_log(subscription.name, subscription.group)
            consumer: int = await self.shared("subscribing").value(self.statements.subscribe, *names)
        if (history := history_of(subscription)) is not None:
            await self.require(HISTORY)
            await self._publishes.fetch(placed(KEEP_SQL, self.settings.schema), history.days)
        return consumer

    def _source(self, subscription: Subscription, consumer: int) -> QueueSource:
        queue = subscription.source if isinstance(subscription.source, Queue) else Queue(subscription.name)
        lease = float(queue.lease if queue.lease is not None else self.settings.lease)
        if form_of(subscription, self.settings.form) == "rowlock":
            connections = queue.connections or CONNECTIONS
            return RowLockSource(self, subscription, consumer, lease, self.lock_statements, connections)
        if form_of(subscription, self.settings.form) == "advisory":
            locks = AdvisoryLocks(subscription, self._database.connect_direct, self.sessions, max(lease, IDLE))
            return AdvisorySource(self, subscription, consumer, lease, locks)
        return LeaseSource(self, subscription, consumer, term_of(lease))

    def _too_few(self, subscription: Subscription) -> list[str]:
        """Check that the pool is large enough for all transactional handlers with row locks, because each holds a
        connection while it runs."""
        if not subscription.transactional or form_of(subscription, self.settings.form) != "rowlock":
            return []
        opened = [s.subscription for s in self._sources if isinstance(s, RowLockSource | LockedSource)]
        return pool_mistakes([*opened, subscription], self.settings.pool_size)

    def _listen(self) -> None:
        if self._listener is None and not self._database.direct.pooled:
            self._listener = Listener(
                self.dedicated("listening", max(self.settings.command_timeout, CHECK_WITHIN), LISTENING),
                (f"{self._channel}_line", self._channel, f"{self._channel}_{self.address}"),
                min(self.settings.poll, CHECK_EVERY),
                self._wakes,
                self._line,
                self._is_own,
                self._clock_turned_back,
                self._crowded,
            )
        if self._listener is not None:
            self._listener.start()

    @property
    def is_notified(self) -> bool:
        """See `Host.is_notified`."""
        return self._listener is not None and self._listener.listening.is_set()

    def _crowded(self) -> None:
        self.poller.crowded()
        if self.own_tables.oids:
            self._table_echo.begin()

    def _wake_tables(self) -> None:
        for source in self._sources:
            if isinstance(source.subscription.source, QueueTable) and source not in self._line.asleep:
                source.wake()

    def _is_own(self, pid: int) -> bool:
        return pid == self._publishes.pid and not self.pooled and self._purpose != "relaying"

    async def _clock_turned_back(self, seconds: float) -> None:
        log.warning("the clock of the Postgres server was set back by %.0f s; leases are shortened by as much", seconds)
        await self._publishes.count(self.statements.turned_back, seconds)

    def forget(self, source: Neighbour) -> None:
        """Note that a source was closed."""
        for one in self._sources:
            for address in _addresses(one.subscription) if one is source else ():
                self._wakes.discard(address, source)
                self._line.discard(one)
        self._sources = [one for one in self._sources if one is not source]

    def available(self, queue: str) -> None:
        """Wake the other subscribers of a queue, here and in other processes, because messages were given back."""
        self._tell(queue, "d")

    def committed(self, queue: str) -> None:
        """Wake the subscribers of a queue, because a transaction with messages for it was committed."""
        self._tell(queue, "c")

    def _tell(self, queue: str, kind: str, here: bool = False, key: str | None = None) -> None:
        if not self.closed:
            self._wakes.wake(queue, kind)
            self._notifier.note(queue, kind, here, key)

    # ------------------------------------------------------------- publishing

    async def publish(self, messages: Sequence[Outgoing]) -> Sequence[PublishError | None]:
        """See `Connection.publish`. An accepted message is committed."""
        self.check_open()
        if self.routes:
            return await self.routes.divided(messages, self._publish_unique_or_not, self._into_tables.publish)
        first = messages[0].unique if messages else None  # almost always the only one
        if first is not None or (len(messages) > 1 and any(message.unique is not None for message in messages)):
            return await self._publish_unique(messages)
        return await self._publisher.publish(messages)

    async def emit(self, messages: Sequence[Outgoing], group: str) -> Sequence[PublishError | None]:
        """See `Emitting.emit`."""
        self.check_open()
        try:
            if group not in self._emitted:
                self._emitted[group] = Combined(lambda some: emit(self._fetch, some, group, self.emit_slots))
            return await self._emitted[group](messages)
        except BrokerClosed:
            raise
        except BrokerError as error:
            return [failure(message, error) for message in messages]

    def _publish_unique_or_not(self, messages: Sequence[Outgoing]) -> Awaitable[Sequence[PublishError | None]]:
        unique = any(message.unique is not None for message in messages)
        return self._publish_unique(messages) if unique else self._publisher.publish(messages)

    async def _publish_unique(self, messages: Sequence[Outgoing]) -> Sequence[PublishError | None]:
        """Publish messages some of which have unique keys, one after another."""
        answers: list[PublishError | None] = []
        for message in messages:
            if message.unique is None:
                answers += await self._publisher.publish([message]) or [None]
                continue
            try:
                await self.require(UNIQUE)
                answers.append(await self._unique.publish(message))
            except BrokerClosed:
                raise
            except BrokerError as error:
                answers.append(failure(message, error))
                continue
            self._published({message.name: message.delay > 0})
        return answers

    async def _fetch(self, sql: str, values: Sequence[Any]) -> Any:
        return await self._publishes.value(sql, *values)

    def _published(self, queues: dict[str, bool], keys: Mapping[str, str | None] = {}) -> None:
        for queue, delayed in queues.items():  # "d" also finds when the next one is due
            self._tell(queue, "d" if delayed else "n", queue in self._wakes, keys.get(queue))

    def transaction_publisher(self) -> TransactionPublisher:
        """Return a publisher for one handler's transaction."""
        return TransactionPublisher(self)

    async def ensure_queue(self, name: str) -> None:
        """See `Feature.ensure_queue`."""
        await self._publisher.register(name)

    # ------------------------------------------------------------------ others

    async def check(self) -> Health:
        """See `Connection.check`."""
        self.check_open()
        schema = self.settings.schema
        try:
            version, compatible = await self._publishes.run(lambda c: current_version(c, schema, QUEUES))
            check_version(version, compatible, schema, QUEUES.newest)
        except BrokerClosed:
            raise
        except BrokerError as error:
            return Health(False, str(error))
        return Health(True, f"schema {schema!r} at version {version}")

    def locked_out(self) -> str | None:
        """See `Connection.locked_out`."""
        return self._database.locked_out or self._database.direct.locked_out

    def transaction(self) -> PooledTransaction:
        """See `Transactions.transaction`."""
        self.check_open()
        return PooledTransaction(self.pool, self.transaction_publisher(), self)

    def check_open(self) -> None:
        """See `Feature.check_open`."""
        if self.closed:
            raise BrokerClosed("the connection to Postgres was closed")

    async def close(self) -> None:
        """See `Connection.close`. Finishes publishing first, and stops an embedded server last."""
        if self.closed:
            return
        try:
            await self._close()
        finally:
            await self._database.stop()

    async def _close(self) -> None:
        await self._publisher.close(seconds=2.0)
        await asyncio.gather(self.close_shared(), *(source.close() for source in (*self._sources, *self._log.sources)))
        self.closed = True
        await self._notifier.close()
        if self._listener is not None:
            await self._listener.close()
        self._table_echo.stop()
        await self.poller.close()
        await self.exchanges.close()
        await self.pool.close()
        await self._log.close()
        for pool in self._pools:
            pool.close()
        await asyncio.gather(*(role.close() for role in self._roles))
        await self._unique.close()
        await asyncio.sleep(0)  # in which the sockets of terminated connections are closed
