"""Stores the attempts of messages that are retried in the process, so that a successor goes on counting."""

from __future__ import annotations

import asyncio
import logging

from streamfw.brokerkit.trouble import Trouble
from streamfw.errors import BrokerError
from streamfw_postgres.sessions.dedicated import DedicatedConnection

from .deliveries import PostgresDelivery

__all__ = ["Attempts"]

log = logging.getLogger("streamfw.postgres")


class Attempts:
    """The attempts that are not stored yet. Whatever is noted while a statement runs goes into the next one."""

    def __init__(self, role: DedicatedConnection, sql: str) -> None:
        self._role, self._sql = role, sql
        self._trouble = Trouble(log, "storing the attempts of retried messages")
        self._noted: dict[int, PostgresDelivery] = {}
        self._writing: asyncio.Task[None] | None = None

    def note(self, delivery: PostgresDelivery) -> None:
        """Store `delivery.attempt` soon."""
        self._noted[delivery.id] = delivery
        if self._writing is None or self._writing.done():
            self._writing = asyncio.create_task(self._write(), name="streamfw attempts")

    async def _write(self) -> None:
        while self._noted:
            some, self._noted = list(self._noted.values()), {}
            columns = [d.id for d in some], [d.claim.token for d in some], [d.attempt for d in some]
            try:
                await self._role.count(self._sql, *columns)
            except BrokerError as error:
                self._trouble.failed(error)
                return
            self._trouble.worked()

    async def close(self) -> None:
        """Finish writing."""
        if self._writing is not None:
            await self._writing
