"""Keeps messages at their broker while a blocking test does not wait for handlers."""

from __future__ import annotations

import asyncio
from collections.abc import Generator, Sequence
from contextlib import contextmanager, suppress

from streamfw.broker import Delivery, Source


class Gate:
    """Stands between sources and their pumps. Use it in the event loop."""

    def __init__(self) -> None:
        self._openings = 0
        self._changed = asyncio.Event()
        self._fetches: set[asyncio.Timeout] = set()

    @contextmanager
    def open(self) -> Generator[None, None, None]:
        """Let messages through."""
        self._openings += 1
        self._wake()
        try:
            yield
        finally:
            self._openings -= 1
            while self._fetches and not self._openings:
                self._fetches.pop().reschedule(-1.0)

    def _wake(self) -> None:
        self._changed.set()
        self._changed.clear()

    def guard(self, source: Source, interruptible: bool) -> None:
        """Let `source` deliver only through the open gate. If its fetch is not `interruptible`, the one that is under
        way goes on, and its messages wait here."""
        fetch = source.fetch
        stop = source.stop
        is_stopped = False

        async def passage() -> None:
            while not self._openings and not is_stopped:
                await self._changed.wait()

        async def fetch_when_open(limit: int, max_bytes: int) -> Sequence[Delivery]:
            while True:
                await passage()
                if not interruptible:
                    deliveries = await fetch(limit, max_bytes)
                    await passage()
                    return deliveries
                with suppress(TimeoutError):
                    async with asyncio.timeout(None) as until_closed:
                        self._fetches.add(until_closed)
                        try:
                            return await fetch(limit, max_bytes)
                        finally:
                            self._fetches.discard(until_closed)

        async def stop_waiting() -> None:
            nonlocal is_stopped
            await stop()
            is_stopped = True
            self._wake()

        vars(source).update(fetch=fetch_when_open, stop=stop_waiting)
