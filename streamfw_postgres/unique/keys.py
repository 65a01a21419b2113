"""Publishes unique messages outside of transactions, and removes the keys of finished ones."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from functools import partial

import asyncpg

from streamfw.brokerkit.trouble import Trouble
from streamfw.contracts.supervisor import Supervisor
from streamfw.contracts.unique import UniqueMessages
from streamfw.errors import BrokerClosed, BrokerError, BrokerUnavailable, PublishError
from streamfw.message import Outgoing
from streamfw_postgres.access import Access
from streamfw_postgres.errors import is_locked
from streamfw_postgres.publish.changes import CANCEL_SQL, Changes
from streamfw_postgres.publish.statements import PublishStatements
from streamfw_postgres.publish.storing import store_unique
from streamfw_postgres.schema.identifiers import placed
from streamfw_postgres.sessions.dedicated import DedicatedConnection
from streamfw_postgres.settings import Settings

from .tables import (
    END_WINDOWS_SQL,
    MAY_SWEEP_SQL,
    SWEEP_SQL,
    UNIQUE,
    WINDOWS_SQL,
)

log = logging.getLogger("streamfw.postgres")
SWEEP = 30.0  # seconds between two sweeps
_REST = 0.05  # seconds between two pages of a sweep


class UniqueKeys:
    """Shares `role` with all other publishes, so none of its statements waits for a lock or reads a whole table."""

    def __init__(self, role: DedicatedConnection, statements: PublishStatements, settings: Settings) -> None:
        self._role = role
        self._sql = statements
        self._settings = settings
        self._trying = asyncio.Lock()  # other publishes queue behind one try at most

    async def publish(self, message: Outgoing) -> PublishError | None:
        """Store a unique message, after any open transaction that holds its key. Raises `BrokerError`."""
        settings = self._settings
        pause = 0.01
        deadline = time.monotonic() + settings.command_timeout
        while True:
            try:
                async with self._trying:
                    sql = self._sql.publish_unique
                    return await store_unique(self._fetch, sql, message, settings.max_body, alone=True)
            except BrokerError as error:
                if not is_locked(error):
                    raise
                if time.monotonic() > deadline:
                    raise BrokerUnavailable(
                        f"Postgres: an open transaction has held this unique key, or its queue, for "
                        f"command_timeout={settings.command_timeout:g} s: end it, or publish in it with using="
                    ) from error
            await asyncio.sleep(pause)
            pause = min(2 * pause, 0.5)

    async def _fetch(self, sql: str, values: Sequence[object]) -> object:
        return await self._role.value(sql, *values)

    def start_sweeping(self, tasks: Supervisor) -> None:
        """Sweep regularly. Subscribers do this, because a publisher may have no connection of its own."""
        name = "removing the unique keys of finished messages"
        tasks.repeat(name, partial(self._try_sweep, Trouble(log, name)), SWEEP)

    async def _try_sweep(self, trouble: Trouble) -> None:
        try:
            await self._sweep()
            trouble.worked()
        except BrokerClosed:
            raise
        except BrokerError as error:  # an early retry would delay the publishes
            trouble.failed(error)

    async def _sweep(self) -> None:
        if await self._role.value(placed(MAY_SWEEP_SQL, self._settings.schema)):
            after = ["", ""]
            sweep = placed(SWEEP_SQL, self._settings.schema)
            while after := await self._role.value(sweep, *after):  # noqa: ASYNC110
                await asyncio.sleep(_REST)


class PostgresUniqueMessages(UniqueMessages):
    """See `UniqueMessages`. `available` wakes the subscribers of a queue."""

    def __init__(self, access: Access, available: Callable[[str], None]) -> None:
        self._access = access
        self._schema = access.settings.schema
        self._available = available

    async def windows(self, name: str) -> dict[str, str]:
        """Return the unique keys whose windows are open, by message id. The table may be missing."""
        role = self._access.patient
        if not await role.value(placed("select to_regclass('{schema}.unique_key') is not null", self._schema)):
            return {}
        return {row[0]: row[1] for row in await role.fetch(placed(WINDOWS_SQL, self._schema), name)}

    async def end_windows(self, name: str, message_ids: Sequence[str]) -> None:
        """End the windows that these messages have begun."""
        windows = await self.windows(name)
        keys = [windows[one] for one in message_ids if one in windows]
        await self._access.patient.count(placed(END_WINDOWS_SQL, self._schema), name, keys, message_ids)

    async def cancel(self, name: str, *, message_id: str | None = None, unique_key: str | None = None) -> bool:
        """See `UniqueMessages.cancel`."""
        await self._access.require(UNIQUE)
        return bool(await self._access.patient.value(placed(CANCEL_SQL, self._schema), name, message_id, unique_key))

    async def reschedule(
        self, name: str, delay: float, *, message_id: str | None = None, unique_key: str | None = None
    ) -> bool:
        """See `UniqueMessages.reschedule`."""
        await self._access.require(UNIQUE)

        async def work(connection: asyncpg.Connection) -> bool:
            changes = Changes(self._schema, lambda sql, values: connection.fetchval(sql, *values), wakes=False)
            return await changes.reschedule(name, delay, message_id=message_id, unique_key=unique_key)

        if moved := await self._access.patient.atomically(work):
            self._available(name)
        return moved
