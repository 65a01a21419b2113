"""Stores the attempts of messages that are retried in the process, so that a successor goes on counting."""

from __future__ import annotations

from typing import Generic

from streamfw.brokerkit.trouble import Trouble
from streamfw.contracts.supervisor import DONE, Pause, Supervisor
from streamfw.errors import BrokerError

from .rows import LeaseTable, Row, RowId


class Attempts(Generic[Row]):
    """The attempts that are not stored yet. Whatever is noted while a statement runs goes into the next one."""

    def __init__(self, table: LeaseTable[Row], tasks: Supervisor) -> None:
        self._tasks = tasks.child()
        self._table = table
        self._trouble = Trouble(table.log, "storing the attempts of retried messages")
        self._noted: dict[RowId, Row] = {}

    def note(self, delivery: Row) -> None:
        """Store `delivery.attempt` soon."""
        self._noted[delivery.id] = delivery
        self._tasks.repeat("storing attempts", self._write)

    async def _write(self) -> Pause:
        while self._noted:
            some = list(self._noted.values())
            self._noted = {}
            try:
                await self._table.store_attempts(some)
            except BrokerError as error:
                self._trouble.failed(error)
                break
            self._trouble.worked()
        return DONE

    async def close(self) -> None:
        """Finish writing."""
        await self._tasks.wait()
