"""Holds publishes back while a broker has been away since the app's start."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from streamfw.errors import BrokerUnavailable

__all__ = ["Arrival"]


class Arrival:
    """`over` is set when publishes need not wait any more. `seconds`: how long each may wait, or None."""

    def __init__(self, reason: Callable[[], str], seconds: float | None) -> None:
        self.over = asyncio.Event()
        self._reason, self._seconds = reason, seconds

    async def wait(self, at_most: float | None = None) -> float:
        """Wait for the broker, and return the seconds that have passed. Returns also if it does not come."""
        clock = asyncio.get_running_loop().time
        began = clock()
        with suppress(TimeoutError):
            async with asyncio.timeout(self._seconds), asyncio.timeout(at_most):
                await self.over.wait()
        return clock() - began

    def error(self) -> BrokerUnavailable:
        """Return the reason why nothing can be published yet."""
        return BrokerUnavailable(self._reason())
