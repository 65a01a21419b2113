"""SQS queues on log tables."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta

import asyncpg
import msgspec

from streamfw.contracts.logs import Removed
from streamfw.features.shared.handover import mark_forgotten
from streamfw.features.shared.reader import Reader
from streamfw.features.sqs.budget import Budget
from streamfw.features.sqs.contents import EXTRAS
from streamfw.features.sqs.contracts import GROUP, RETENTION, Catalog, Definition, Sent, SqsStore, StoredQueue
from streamfw.message import Outgoing
from streamfw_postgres.access import Access
from streamfw_postgres.log.options import Log
from streamfw_postgres.log.reading import OpenLog
from streamfw_postgres.log.table import LogTable, statement
from streamfw_postgres.log.tables import LOGS
from streamfw_postgres.shared.journal import PostgresJournal, channel_of_journal
from streamfw_postgres.shared.store import PostgresLogs
from streamfw_postgres.shared.tables import JOURNALS

from . import tables
from .reading import QueueLog


class PostgresQueue(StoredQueue):
    """See `StoredQueue`."""

    def __init__(self, host: PostgresLogs, row: asyncpg.Record) -> None:
        number, self.name, partitions, intake, self._text, self.start, self.keep, self.created, self.now = row
        self.definition = msgspec.json.decode(self._text, type=Definition)
        table = host.log_tables.get(self.name)
        if table is None or table.id != number:
            table = LogTable(host, number, self.name, partitions, intake)
            host.log_tables[self.name] = table
        self._host = host
        self._table = table

    async def save(self, keep: int | None = None) -> bool:
        old = msgspec.json.decode(self._text, type=Definition)
        new = self.definition
        text = msgspec.json.encode(new).decode()
        # Otherwise new messages of a FIFO queue would pass those with the older, longer delay.
        delays = [int(one.attributes["DelaySeconds"]) for one in (old, new) if one.fifo]
        change = delays if len(set(delays)) == 2 else None
        if keep is not None and keep > self.keep:  # a longer retention must not revive messages
            await self.trim()
        values = self._text, text, new.redrive[0], new.moving, keep, change, EXTRAS.encode()
        saved = await self._table.fetch(tables.SAVE, *values)
        if keep is not None and keep < self.keep:  # otherwise receives would pass over them one by one
            await self.trim()
        if change:
            self._host.available(self.name)
        return bool(saved)

    async def append(self, messages: Sequence[Outgoing], tokens: Sequence[str | None] = ()) -> Sequence[Sent]:
        return await self._table.append(messages, tokens)

    async def open(self, budget: Budget | None = None) -> Reader:
        await self.trim()
        if not (rows := await self._table.fetch(tables.JOIN, GROUP, self.created)):
            raise Removed(f"Postgres: queue {self.name!r} was deleted")
        journal = PostgresJournal(self._host, rows[0][0], GROUP)
        return await Reader.join(QueueLog(self._table, self.start or "earliest", budget or Budget()), journal, GROUP)

    async def trim(self) -> None:
        await OpenLog(self._table).locate("latest")  # empties the intake, whose messages expire too
        await self._table.trim()

    async def purge(self) -> None:
        if not await self._table.fetch(tables.OTHER_GROUPS, GROUP):
            await self._table.purge()
        await self._table.fetch(tables.FORGET_TOKENS)

    async def delete(self) -> None:
        log_stays = bool(await self._table.fetch(tables.OTHER_GROUPS, GROUP))
        if log_stays:  # for a subscriber that creates the group again
            await mark_forgotten(OpenLog(self._table), self._host, GROUP)
        for row in await self._table.fetch(tables.DELETE, log_stays, GROUP):
            self._host.available(channel_of_journal(row[0]))
        if not log_stays:
            await self._host.drop_log(self._table)


class PostgresCatalog(Catalog):
    """See `Catalog`."""

    def __init__(self, host: PostgresLogs) -> None:
        self._host = host
        self._role = host.shared("managing SQS queues")

    async def _rows(self, sql: str, *values: object) -> list[asyncpg.Record]:
        return await self._role.fetch(statement(sql, self._host.settings.schema), *values)

    async def get(self, name: str) -> PostgresQueue | None:
        rows = await self._rows(tables.GET, name)
        return PostgresQueue(self._host, rows[0]) if rows else None

    async def create(self, name: str, definition: Definition, keep: int | None, cooldown: float) -> None:
        if await self._rows(tables.TAKEN, name, cooldown):
            return
        host = self._host
        old = await host.logs(name)
        (table,) = old or [await host.create_log(Log(name, keep=timedelta(seconds=keep or RETENTION)))]
        await host.open_journal(table.identity, GROUP)
        await OpenLog(table).locate("latest")  # empties the intake, whose messages would be stored after the start
        await table.fetch(tables.CREATE, name, msgspec.json.encode(definition).decode(), definition.redrive[0], keep)
        if old and (made := await self.get(name)) is not None and made.start:  # before a subscriber applies its own
            with suppress(Removed):
                await (await made.open()).close()

    async def names(
        self,
        prefix: str = "",
        after: str = "",
        limit: int | None = None,
        *,
        dead_letter: str | None = None,
        moving: bool = False,
    ) -> list[str]:
        return [row[0] for row in await self._rows(tables.NAMES, prefix, after, limit, dead_letter, moving)]


class PostgresSqsStore(SqsStore):
    """See `SqsStore`."""

    def __init__(self, access: Access, logs: PostgresLogs) -> None:
        self._access = access
        self._logs = logs

    async def sqs_catalog(self) -> Catalog:
        """See `SqsStore.sqs_catalog`."""
        for part in (JOURNALS, LOGS, tables.SQS):
            await self._access.require(part)
        return PostgresCatalog(self._logs)
