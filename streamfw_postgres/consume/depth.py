"""Measures how many messages wait for a source, while somebody reads its metrics."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Final

from streamfw.brokerkit.loop_call import LoopCall
from streamfw.contracts.supervisor import Supervisor
from streamfw.util.pace import Pace

from .upkeep import Upkeep

_EVERY: Final = 5.0  # seconds between two measurements
MOST: Final = 100_000  # counting stops here, because it reads the index


class DepthGauge:
    """The depth of one consumer's queue. `read` returns the last measurement, and requests further ones."""

    def __init__(self, upkeep: Upkeep, owner: Supervisor) -> None:
        self.consumer = 0
        self._upkeep = upkeep
        self._loop = asyncio.get_running_loop()
        self._wanted = asyncio.Event()
        self._waking = LoopCall(self._wanted.set)
        self._pace = Pace()
        self._values: Mapping[str, float] = {}
        self._tasks = owner.child()

    def read(self) -> Mapping[str, float]:
        """Return the last values. Thread-safe."""
        self._pace.want()
        if self._tasks.tasks and not self._wanted.is_set():
            self._waking.request()
        return self._values

    def start(self) -> None:
        """Start."""
        self._tasks.repeat("measuring the depth", self._measuring)

    async def _measuring(self) -> None:
        await self._wanted.wait()
        now = self._loop.time()
        await asyncio.sleep(self._upkeep.next(now, _EVERY) - now)
        if not self._pace.is_wanted:
            self._wanted.clear()
            return
        waiting, delayed, oldest = await self._upkeep.depth(self.consumer, MOST)
        self._values = {"waiting": waiting, "delayed": delayed, "oldest_seconds": oldest or 0.0}
