"""Logs and journals as features of a connection, and their groups in its administration."""

from __future__ import annotations

import asyncio
import logging
import math
import shlex
from abc import abstractmethod
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Final

import asyncpg
from msgspec.structs import replace

from streamfw.broker import DeadLetters, QueueStatus, Subscription
from streamfw.contracts.administration import Portion, Removal, RetryingMessage
from streamfw.contracts.logs import Removed
from streamfw.contracts.store.journals import JournalStore
from streamfw.errors import BrokerError, BrokerRefused, Unsupported
from streamfw.features.shared.discarding import SharedRemoval
from streamfw.features.shared.handover import FORGOTTEN, forget, mark_forgotten
from streamfw.features.shared.inspection import inspecting, retries_in, status_of, waiting_in
from streamfw.features.shared.source import SharedSources
from streamfw.features.sqs.contracts import GROUP as SQS_GROUP
from streamfw.message import Message
from streamfw_postgres.admin.administration import PostgresAdministration
from streamfw_postgres.consume.polling import Poll, Poller
from streamfw_postgres.errors import is_locked
from streamfw_postgres.log.options import Log
from streamfw_postgres.log.reading import OpenLog
from streamfw_postgres.log.table import LogTable, statement
from streamfw_postgres.log.tables import INTAKE, LOGS
from streamfw_postgres.publish.encoding import Item
from streamfw_postgres.publish.notifications import Wakes

from .into_queue import into_queue
from .journal import DROP_JOURNALS, PostgresJournal, channel_of_journal
from .tables import JOURNALS

logger = logging.getLogger("streamfw.postgres")

_LEARN_AFTER: Final = (5000, 30.0)  # published messages and seconds between two looks for logs
_ANY = f"select from {{schema}}.consumer where grp = '{INTAKE}' and ($1::text is null or queue = $1) limit 1"
_BESIDE_QUEUE: Final = " (log)"  # marks a shared group that has the name of a queue's group
_QUEUE_GROUP = "select from {schema}.consumer where queue = $1 and grp = $2"
_NEW_BESIDE_LOG = f"select where exists ({_ANY}) and not exists ({_QUEUE_GROUP})"
_LOGS = "select id, name, cardinality(starts), intake from {schema}.log where $1::text is null or name = $1"
_CREATE = "select id, name, cardinality(starts), intake from {schema}.log_create($1, $2, $3)"
_LOCK = "select from {schema}.log_locked($1)"
_DROP = """
with records as (delete from {schema}.log_record where log = $1) delete from {schema}.log where id = $1"""
_REMOVE_INTAKE = f"select {{schema}}.remove_group($1, '{INTAKE}')"
_GROUPS = "select id, grp from {schema}.journal where log = $1 and ($2::text is null or grp = $2) order by grp"
_CREATE_JOURNAL = "select {schema}.journal_create($1, $2)"
_HAS_SQS = "select where to_regclass('{schema}.sqs_queue') is not null"
_SQS_QUEUE = "select from {schema}.sqs_queue where log = $1"


class _Watcher:
    """Stands for a reader among the sources that are woken, and polled after commits that sent no notification."""

    def __init__(self, woken: Callable[[], None], intake: int | None) -> None:
        self._woken, self._intake = woken, intake

    def to_poll(self, asked: bool) -> Poll | None:
        return Poll(self._intake, None, False) if asked and self._intake is not None else None

    def polled(self, ready: bool, more: bool) -> bool:
        self._woken()
        return False

    def wake(self, after: float = 0.0, rescan: bool = False) -> None:
        self._woken()


class PostgresLogs(PostgresAdministration, SharedSources, JournalStore):
    """See `Logs` and `JournalStore`."""

    parts = frozenset({LOGS, JOURNALS})
    _wakes: Wakes
    poller: Poller
    _unlearned = 0
    _learned = -math.inf

    @abstractmethod
    def _listen(self) -> None:
        """Begin to receive notifications."""

    @cached_property
    def log_tables(self) -> dict[str, LogTable]:
        """The logs that this connection knows, and so appends to directly."""
        return {}

    def watch(self, name: str, woken: Callable[[], None], intake: int | None = None) -> Callable[[], None]:
        """See `LogHost.watch`."""
        watcher = _Watcher(woken, intake)
        self._wakes.add(name, watcher)
        self._listen()
        self.poller.add(watcher)

        def unwatch() -> None:
            self._wakes.discard(name, watcher)
            self.poller.discard(watcher)

        return unwatch

    async def _rows(self, sql: str, *values: object) -> list[asyncpg.Record]:
        self.check_open()
        return await self.shared("managing logs").fetch(statement(sql, self.settings.schema), *values)

    # -- logs

    def _table(self, row: asyncpg.Record) -> LogTable:
        table = self.log_tables.get(row[1])
        if table is None or table.id != row[0]:
            table = self.log_tables[row[1]] = LogTable(self, *row)
        return table

    async def logs(self, name: str | None = None) -> list[LogTable]:
        """Return all logs, or the one with this name if it exists. Raises `BrokerError`."""
        return [self._table(row) for row in await self._rows(_LOGS, name)] if await self._rows(_ANY, name) else []

    async def create_log(self, log: Log) -> LogTable:
        """Create a log, or set its retention. Raises `ValueError` for wrong options, and `BrokerError`."""
        if mistakes := log.mistakes():
            raise ValueError("; ".join(mistakes))
        await self.require(JOURNALS)
        await self.require(LOGS)
        (row,) = await self._rows(_CREATE, log.name, log.partitions, log.keep and log.keep.total_seconds())
        if log.partitions not in (None, row[2]):
            raise BrokerRefused(
                f"Postgres: log {log.name!r} has partitions={row[2]}, and {log.partitions} would break the order of "
                "its keys: leave the option out, or use another name"
            )
        return self._table(row)

    async def drop_log(self, table: LogTable) -> None:
        """Delete a log with its messages and groups. Its readers get `Removed`. Raises `BrokerError`."""
        schema = self.settings.schema

        async def drop(connection: asyncpg.Connection) -> None:
            async with connection.transaction():
                await connection.execute(statement(_LOCK, schema), table.id)
                await connection.execute(statement(_DROP, schema), table.id)
                for identity in (table.identity, table.identity + FORGOTTEN):
                    await connection.execute(statement(DROP_JOURNALS, schema), identity, None)
                await connection.execute(statement(_REMOVE_INTAKE, schema), table.name)

        await table.purge()
        await self._patient().run(drop)
        self.log_tables.pop(table.name, None)
        self.available(table.name)

    async def open_log(self, log: object, subscription: Subscription | None = None) -> OpenLog:
        """See `Logs.open_log`."""
        assert isinstance(log, Log)
        if subscription is not None and await self._rows(_QUEUE_GROUP, log.name, subscription.group):
            raise BrokerRefused(
                f"Postgres: group {subscription.group!r} of {log.name!r} is a queue, whose messages a shared reader "
                "would never get: use another group=, or empty the queue, stop its subscribers and run `streamfw "
                f"forget {shlex.quote(log.name)} --group {shlex.quote(subscription.group)}`"
            )
        if subscription is not None and subscription.dead_letter is not None:
            await self.ensure_queue(subscription.dead_letter)
        return OpenLog(await self.create_log(log), log.start)

    async def leave_log(self, name: str, group: str) -> None:
        """Before a queue is registered: if its group has read a log of this name, give it the unfinished messages."""
        if not await self._rows(_NEW_BESIDE_LOG, name, group):
            return
        try:
            for table in await self.logs(name):
                groups = [row[1] for row in await self._rows(_GROUPS, table.identity, None)]
                # As in a queue, messages are kept after the last group is forgotten.
                if (group in groups or not groups) and not await self._is_sqs_queue(table, group):
                    with suppress(Removed):
                        await into_queue(table, self, group, forgotten=not groups)
        except BrokerRefused as error:
            if not isinstance(error.__cause__, asyncpg.InsufficientPrivilegeError):
                raise
            logger.warning("the new queue %r of %r gets no messages from the log of that name: %s", group, name, error)

    async def append_to_log(self, items: Sequence[Item]) -> bool:
        """Store messages of one name directly, if it is a known log. Otherwise they reach a log by its intake."""
        name = items[0][0].name
        if name not in self.log_tables:
            self._unlearned += len(items)
            now = asyncio.get_running_loop().time()
            if self._unlearned > _LEARN_AFTER[0] and now > self._learned + _LEARN_AFTER[1]:
                self._unlearned, self._learned = 0, now
                with suppress(BrokerError):  # the role may only have the right to publish
                    if await self._publishes.fetch(statement(_ANY, self.settings.schema), None):
                        await self.logs()
        if (table := self.log_tables.get(name)) is None or any(message.priority for message, _ in items):
            return False
        try:
            await table.store(items, role=self._publishes)
        except BrokerRefused:  # nothing is stored: the log was dropped, or the role lacks a right
            self.log_tables.pop(name, None)
            return False
        except BrokerError as error:
            if is_locked(error):  # the intake needs no lock
                return False
            raise
        return True

    # -- journals

    async def open_journal(self, identity: str, group: str, create: bool = True) -> PostgresJournal:
        """See `JournalStore.open_journal`."""
        await self.require(JOURNALS)
        if rows := await self._rows(_CREATE_JOURNAL if create else _GROUPS, identity, group):
            return PostgresJournal(self, rows[0][0], group)
        raise Removed(f"Postgres: there is no shared group {group!r}")

    async def drop_journal(self, identity: str, group: str) -> None:
        """See `JournalStore.drop_journal`."""
        for row in await self._rows(DROP_JOURNALS, identity, group):
            self.available(channel_of_journal(row[0]))

    # -- administration

    async def _is_sqs_queue(self, table: LogTable, group: str) -> bool:
        return group == SQS_GROUP and bool(await self._rows(_HAS_SQS) and await self._rows(_SQS_QUEUE, table.id))

    async def _groups_of(self, table: LogTable) -> list[QueueStatus]:
        found = []
        for _, name in await self._rows(_GROUPS, table.identity, None):
            with suppress(Removed):
                async with inspecting(log := OpenLog(table), self, name) as replica:
                    status = await status_of(log, replica, name)
                if await self._is_sqs_queue(table, name):  # its receivers are not known
                    status = replace(status, consumers=None, unread=None)
                found.append(status)
        return found

    async def _unread(self, table: LogTable) -> QueueStatus:
        """Return the status of a log without groups, which is shown as its intake."""
        log = OpenLog(table)
        ready, delayed, _ = await log.pending()
        stored = sum(end - start for start, end in (await log.survey({}, "", 0)).bounds)
        return QueueStatus(name=table.name, group=INTAKE, waiting=stored + ready, delayed=delayed, in_work=0)

    async def queues(self, subscriptions: Sequence[Subscription] = ()) -> Sequence[QueueStatus]:
        """See `Administration.queues`."""
        found: list[QueueStatus] = []
        queues = {(one.name, one.group): one for one in await super().queues(subscriptions)}
        for queue in queues.values():
            if queue.group != INTAKE:
                found.append(queue)
                continue
            for table in await self.logs(queue.name):
                with suppress(Removed):
                    found += [
                        replace(one, group=one.group + _BESIDE_QUEUE) if (one.name, one.group) in queues else one
                        for one in await self._groups_of(table)
                    ] or [await self._unread(table)]
        return found

    async def _logs_of(self, name: str, group: str) -> list[LogTable]:
        """Return the log of a name, unless the group is a queue."""
        tables = await self.logs(name)
        return [] if tables and group != INTAKE and await self._rows(_QUEUE_GROUP, name, group) else tables

    async def dead_letters(self, name: str) -> DeadLetters:
        """See `Administration.dead_letters`."""
        if await self._rows(_ANY, name):
            raise BrokerRefused(
                f"Postgres: {name!r} is a log, whose letters cannot be removed: see them with `streamfw peek`, "
                "and move them with a subscriber or with StartMessageMoveTask of the SQS API"
            )
        return await super().dead_letters(name)

    async def peek(self, subscription: Subscription, limit: int = 100) -> Sequence[Message]:
        """See `Administration.peek`."""
        group = subscription.group.removesuffix(_BESIDE_QUEUE)
        for table in await self._logs_of(subscription.name, subscription.group):
            with suppress(Removed):
                async with inspecting(log := OpenLog(table), self, group) as replica:
                    found = await waiting_in(log, replica, limit)
                return [*found, *await super().peek(Subscription(table.name, INTAKE), limit - len(found))]
        return await super().peek(subscription, limit)

    async def retries(self, subscription: Subscription, limit: int = 100) -> Sequence[RetryingMessage]:
        """See `Retrying.retries`."""
        group = subscription.group.removesuffix(_BESIDE_QUEUE)
        for table in await self._logs_of(subscription.name, subscription.group):
            with suppress(Removed):
                async with inspecting(log := OpenLog(table), self, group) as replica:
                    return await retries_in(log, replica, limit)
        return await super().retries(subscription, limit)

    async def remove(self, subscription: Subscription, removal: Removal) -> AsyncIterator[Portion]:
        """See `Discarding.remove`."""
        name, group = subscription.name, subscription.group.removesuffix(_BESIDE_QUEUE)
        if not (tables := await self._logs_of(name, subscription.group)):
            async for portion in super().remove(subscription, removal):
                yield portion
            return
        if group == INTAKE:
            raise Unsupported(
                f"Postgres cannot {removal.step} in the log {name!r}, which has no group: drop the log with `streamfw "
                f"forget {shlex.quote(name)} --group {INTAKE}`"
            )
        of_log = Subscription(name, group, dead_letter=subscription.dead_letter)
        groups = [row[1] for row in await self._rows(_GROUPS, tables[0].identity, None)]
        if groups == [group] and removal.letter is None:  # no other group waits for the delayed messages
            await OpenLog(tables[0]).locate("latest")  # moves the others into the log
            async for portion in super().remove(Subscription(name, INTAKE), removal):
                yield portion
        with suppress(Removed):
            async with inspecting(log := OpenLog(tables[0]), self, group) as replica:
                async for portion in SharedRemoval(log, replica, of_log, removal).portions(self.publish):
                    yield portion

    async def withdraw(self, name: str, group: str) -> int:
        """See `Administration.withdraw`. A log outlives its groups, and is dropped with its intake."""
        for table in await self._logs_of(name, group):
            if group == INTAKE:
                if await self._rows(_GROUPS, table.identity, None):
                    raise BrokerRefused(f"Postgres: log {name!r} still has groups: forget them first")
                status = await self._unread(table)
                await self.drop_log(table)
                return (status.waiting or 0) + (status.delayed or 0)
            group = group.removesuffix(_BESIDE_QUEUE)
            if await self._is_sqs_queue(table, group):
                raise BrokerRefused(
                    f"Postgres: {name!r} is an SQS queue, which cannot do without its group: discard its messages with "
                    "PurgeQueue, or remove it with DeleteQueue"
                )
            with suppress(Removed):
                return await forget(OpenLog(table), self, group)
            return 0
        for table in await self.logs(name):  # the log has the queue's messages too, and the group may become shared
            await mark_forgotten(OpenLog(table), self, group)
        return await super().withdraw(name, group)
