"""Finds out whether other processes empty the same queue.

Each process that finds a backlog takes a shared advisory lock. While another process has it, an exclusive lock is
refused. The server releases the lock when the process ends. Behind a pooler of transactions, no source asks.
"""

from __future__ import annotations

import time
from contextlib import suppress
from typing import Final

from streamfw.errors import BrokerError
from streamfw_postgres.sessions.dedicated import DedicatedConnection

from .statements import Statements

_PAUSE: Final = 1.0  # seconds between two looks


class Neighbours:
    """Asks on `role`, which has the lock."""

    def __init__(self, role: DedicatedConnection, sql: Statements) -> None:
        self._role = role
        self._sql = sql
        self._pid = 0  # of the session that has the lock
        self._at = 0.0
        self._consumer = 0
        self.exist = False
        """Whether other processes had the lock at the last look."""

    async def look(self, consumer: int) -> None:
        """Ask again if the last answer is old. `consumer`: the group of the queue."""
        if time.monotonic() < self._at:
            return
        self._at = time.monotonic() + _PAUSE
        try:
            self.exist, _, pid = await self._role.row(self._sql.neighbours, consumer, self._pid)
            self._pid = pid
            self._consumer = consumer
        except BrokerError:
            self.exist = False  # the next claim has the same error

    async def leave(self) -> None:
        """Release the lock, because the session goes on."""
        if self._consumer:
            with suppress(BrokerError):
                await self._role.fetch(self._sql.no_neighbour, self._consumer)
