"""Creates, finds and drops the log tables and journals of a connection.

A *log* stores each message once for all groups. A *journal* stores the progress of one group that shares a reader.
"""

from __future__ import annotations

import asyncio
import logging
import math
import shlex
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

import asyncpg

from streamfw.broker import Subscription
from streamfw.contracts.logs import Removed
from streamfw.contracts.store.journals import JournalStore
from streamfw.errors import BrokerError, BrokerRefused
from streamfw.features.shared.handover import FORGOTTEN
from streamfw.features.sqs.contracts import GROUP as SQS_GROUP
from streamfw_postgres.access import Access
from streamfw_postgres.consume.polling import Poll
from streamfw_postgres.errors import is_locked
from streamfw_postgres.log.options import Log
from streamfw_postgres.log.reading import OpenLog
from streamfw_postgres.log.table import LogTable, statement
from streamfw_postgres.log.tables import INTAKE, LOGS
from streamfw_postgres.publish.encoding import Item
from streamfw_postgres.waking import Waking

from .into_queue import into_queue
from .journal import DROP_JOURNALS, PostgresJournal, channel_of_journal
from .tables import JOURNALS

logger = logging.getLogger("streamfw.postgres")

# A publisher looks for new logs only when it has passed both of these limits since its last look: the number of
# messages to names that are not known as logs, and the seconds.
_LOOK_AFTER_MESSAGES: Final = 5000
_LOOK_AFTER_SECONDS: Final = 30.0
_ANY = f"select from {{schema}}.consumer where grp = '{INTAKE}' and ($1::text is null or queue = $1) limit 1"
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
    """Lets the reader of a log or journal be woken like a source: by a notification, or by the poll that follows
    commits without a notification."""

    def __init__(self, woken: Callable[[], None], intake: int | None) -> None:
        self._woken = woken
        self._intake = intake

    def to_poll(self, is_extra: bool) -> Poll | None:
        return Poll(self._intake, None, False) if is_extra and self._intake is not None else None

    def waited(self, sent: float, answered: bool) -> None:
        """A journal ends leases by itself."""

    def polled(self, ready: bool, needs_tick: bool, sent: float) -> bool:
        self._woken()
        return False

    def wake(self, after: float = 0.0, rescan: bool = False) -> None:
        self._woken()


class PostgresLogs(JournalStore):
    """See `JournalStore`. It is also the `LogHost` of its logs and journals.

    `log_tables` has the logs that this connection has seen. Publishers append to those logs directly.
    `ensure_queue` registers a queue, so that messages to it are kept.
    """

    def __init__(self, access: Access, waking: Waking, ensure_queue: Callable[[str], Awaitable[None]]) -> None:
        self._access = access
        self._waking = waking
        self._ensure_queue = ensure_queue
        self.settings = access.settings
        self.shared = access.shared
        self.available = waking.available
        self.log_tables: dict[str, LogTable] = {}
        self._published_since_look = 0
        self._looked_at = -math.inf

    def watch(self, name: str, woken: Callable[[], None], intake: int | None = None) -> Callable[[], None]:
        """See `LogHost.watch`."""
        watcher = _Watcher(woken, intake)
        waking = self._waking
        waking.wakes.add(name, watcher)
        waking.listen()
        waking.poller.add(watcher)

        def unwatch() -> None:
            waking.wakes.discard(name, watcher)
            waking.poller.discard(watcher)

        return unwatch

    async def _rows(self, sql: str, *values: object) -> list[asyncpg.Record]:
        self._access.check_open()
        return await self.shared("managing logs").fetch(statement(sql, self.settings.schema), *values)

    # -- logs

    def _table(self, row: asyncpg.Record) -> LogTable:
        table = self.log_tables.get(row[1])
        if table is None or table.id != row[0]:
            table = LogTable(self, *row)
            self.log_tables[row[1]] = table
        return table

    async def logs(self, name: str | None = None) -> list[LogTable]:
        """Return all logs, or the one with this name if it exists. Raises `BrokerError`."""
        return [self._table(row) for row in await self._rows(_LOGS, name)] if await self._rows(_ANY, name) else []

    async def create_log(self, log: Log) -> LogTable:
        """Create a log, or set its retention. Raises `ValueError` for wrong options, and `BrokerError`."""
        if mistakes := log.mistakes():
            raise ValueError("; ".join(mistakes))
        await self._access.require(JOURNALS)
        await self._access.require(LOGS)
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
        await self._access.patient.run(drop)
        self.log_tables.pop(table.name, None)
        self.available(table.name)

    async def open_log(self, log: object, subscription: Subscription | None = None) -> OpenLog:
        """See `Logs.open_log`."""
        assert isinstance(log, Log)
        if subscription is not None and await self.has_queue(log.name, subscription.group):
            raise BrokerRefused(
                f"Postgres: group {subscription.group!r} of {log.name!r} is a queue, whose messages a shared reader "
                "would never get: use another group=, or empty the queue, stop its subscribers and run `streamfw "
                f"forget {shlex.quote(log.name)} --group {shlex.quote(subscription.group)}`"
            )
        if subscription is not None and subscription.dead_letter is not None:
            await self._ensure_queue(subscription.dead_letter)
        return OpenLog(await self.create_log(log), log.start, self._access.tasks)

    async def leave_log(self, name: str, group: str) -> None:
        """If the group has read the log `name` so far, move its unfinished messages into a queue for that group.

        Call this before the group is registered as a queue. For any other group, nothing happens.
        """
        if not await self._rows(_NEW_BESIDE_LOG, name, group):
            return
        try:
            for table in await self.logs(name):
                groups = await self.groups_of(table)
                # Like a queue, a log without groups keeps its messages for the next group, so this group gets them.
                if (group in groups or not groups) and not await self.is_sqs_queue(table, group):
                    with suppress(Removed):
                        await into_queue(table, self, group, forgotten=not groups)
        except BrokerRefused as error:
            if not isinstance(error.__cause__, asyncpg.InsufficientPrivilegeError):
                raise
            logger.warning("the new queue %r of %r gets no messages from the log of that name: %s", group, name, error)

    async def append_to_log(self, items: Sequence[Item]) -> bool:
        """Append messages of one name directly, if the name is among `log_tables`. Return False if nothing was stored.
        The caller then publishes them as to a queue, and they reach a log by way of its intake."""
        name = items[0][0].name
        if name not in self.log_tables:
            self._published_since_look += len(items)
            now = asyncio.get_running_loop().time()
            if self._published_since_look > _LOOK_AFTER_MESSAGES and now > self._looked_at + _LOOK_AFTER_SECONDS:
                self._published_since_look = 0
                self._looked_at = now
                with suppress(BrokerError):  # the database user may only have the right to publish
                    if await self._access.publishing.fetch(statement(_ANY, self.settings.schema), None):
                        await self.logs()
        if (table := self.log_tables.get(name)) is None or any(message.priority for message, _ in items):
            return False
        try:
            await table.store(items, role=self._access.publishing)
        except BrokerRefused:  # nothing is stored: the log was dropped, or the database user lacks a right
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
        await self._access.require(JOURNALS)
        if rows := await self._rows(_CREATE_JOURNAL if create else _GROUPS, identity, group):
            return PostgresJournal(self, rows[0][0], group)
        raise Removed(f"Postgres: there is no shared group {group!r}")

    async def drop_journal(self, identity: str, group: str) -> None:
        """See `JournalStore.drop_journal`."""
        for row in await self._rows(DROP_JOURNALS, identity, group):
            self.available(channel_of_journal(row[0]))

    # -- what the administration asks

    async def has_log(self, name: str) -> bool:
        """Return whether a name is a log. This works also if the tables for logs were never created."""
        return bool(await self._rows(_ANY, name))

    async def has_queue(self, name: str, group: str) -> bool:
        """Return whether a group has a queue in the standard table."""
        return bool(await self._rows(_QUEUE_GROUP, name, group))

    async def groups_of(self, table: LogTable) -> list[str]:
        """Return the groups that have a journal on a log."""
        return [row[1] for row in await self._rows(_GROUPS, table.identity, None)]

    async def is_sqs_queue(self, table: LogTable, group: str) -> bool:
        """Return whether a group is the one from which the SQS API serves this log."""
        return group == SQS_GROUP and bool(await self._rows(_HAS_SQS) and await self._rows(_SQS_QUEUE, table.id))
