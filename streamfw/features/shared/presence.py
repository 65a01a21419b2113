"""Tells the store and the log's broker that a subscriber reads, for `status` and for the guards of commands."""

from __future__ import annotations

import asyncio
import logging
import math
from contextlib import suppress
from functools import partial
from typing import Final

from streamfw.brokerkit.trouble import Trouble
from streamfw.contracts.supervisor import Supervisor
from streamfw.errors import BrokerError

from .handover import WINDOW, progress_of
from .reader import Reader

log = logging.getLogger("streamfw.shared")

_BRIEF: Final = 20_000  # offsets of each partition in a regular report, which blocks the loop
_LEAVING: Final = 2.0  # seconds


class Presence:
    """A killed process counts as present for its lease, within 3 to 30 seconds. Failures do not stop the subscriber."""

    def __init__(self, reader: Reader, lease: float, owner: Supervisor) -> None:
        self._reader = reader
        self._seconds = min(max(lease, 3.0), 30.0)
        self._trouble = Trouble(log, f"{reader.replica.what}: showing it to `streamfw status`")
        self._tasks = owner.child()
        self._epoch = reader.replica.machine.epoch

    async def begin(self) -> None:
        """Report now, and then regularly."""
        await self._report(self._seconds, _BRIEF)
        if self._reader.replica.journal.poll < math.inf:
            self._tasks.repeat("showing its presence", self._report_again)

    async def follow_log(self) -> None:
        """Report at once if the log is a new one, because Kafka deletes the last report with its topic."""
        if self._epoch != self._reader.replica.machine.epoch:
            await self._report(self._seconds, _BRIEF)

    async def _report_again(self) -> None:
        await asyncio.sleep(self._seconds / 3)
        await self._report(self._seconds, _BRIEF)

    async def _report(self, seconds: float, window: int) -> tuple[int, int] | None:
        """Return the row and the number of readers that were reported."""
        reader = self._reader
        replica = self._reader.replica
        epoch = replica.machine.epoch
        try:
            readers = await replica.journal.attend(replica.writer, seconds)
            seen = replica.seen
            machine = replica.machine
            if reader.log.has_epoch(machine.epoch):
                progress = partial(progress_of, machine, window)
                await reader.log.report(reader.group, progress, machine.now, readers, self._seconds)
        except BrokerError as error:
            self._trouble.failed(error)
            return None
        self._trouble.worked()
        self._epoch = epoch
        return seen, readers

    async def close(self) -> None:
        """Leave. The last report is repeated until it is the same, because it may have replaced a newer one."""
        await self._tasks.close()
        reported = None
        with suppress(BrokerError, TimeoutError):  # the presence expires
            async with asyncio.timeout(_LEAVING):
                for _ in range(3):
                    await self._reader.replica.submit([])
                    if reported == (reported := await self._report(0.0, WINDOW)):
                        return
