"""A common bound on the memory of large requests and answers."""

from __future__ import annotations

import asyncio
from typing import Final

from .errors import SqsError

SMALL: Final = 160 << 10  # bytes that need no share
TOTAL: Final = 24 << 20
_PATIENCE: Final = 30.0  # seconds


class Budget:
    """Each task holds at most one share. Tasks are served in order, and one that is alone gets any size."""

    def __init__(self) -> None:
        self._shares: dict[object, int] = {}
        self._turn = asyncio.Lock()
        self._freed = asyncio.Event()

    async def take(self, size: int) -> None:
        """Replace the share of this task, and wait until there is room. Raises `SqsError` if that takes too long."""
        self.release()
        try:
            async with asyncio.timeout(_PATIENCE), self._turn:
                while self._shares and sum(self._shares.values()) + size > TOTAL:
                    self._freed.clear()
                    await self._freed.wait()
                self._shares[asyncio.current_task()] = size
        except TimeoutError:
            raise SqsError("ServiceUnavailable", "Too many large messages are under way. Try again.", 503) from None

    def release(self) -> None:
        """Give up the share of this task, if it has one."""
        if self._shares and self._shares.pop(asyncio.current_task(), 0):
            self._freed.set()
