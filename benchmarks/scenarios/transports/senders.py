"""The senders: HTTP clients with one connection each, which take turns."""

import asyncio
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import aiohttp
import msgspec

from .children import PATIENCE
from .grid import RATE, SENDERS
from .roles import Order

NOTE = "n" * 100


class Senders:
    """Sends orders with the ids 0, 1, 2, .. `due` has the time at which each was to be sent.

    `cpu` is the time of the last `at_rate`, without the waits that follow, which differ between transports.
    """

    def __init__(self) -> None:
        self.due: list[float] = []
        self.cpu = 0.0
        self._waiting: asyncio.Queue[int] = asyncio.Queue()

    @asynccontextmanager
    async def running(self, url: str) -> AsyncIterator[None]:
        """Run the clients. A failed request cancels the body."""
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(self._send(url)) for _ in range(SENDERS)]
            yield
            for task in tasks:
                task.cancel()

    async def at_rate(self, count: int) -> None:
        """Send at random times, `RATE` per second on average. The schedule does not wait for answers."""
        cpu = time.thread_time()
        draw, began = random.Random(count), time.monotonic()
        for offset in [*sorted(draw.uniform(0, count / RATE) for _ in range(count - 1)), count / RATE]:
            await asyncio.sleep(began + offset - time.monotonic())
            self._add(min(began + offset, time.monotonic()))  # a timer may be early
        await self._waiting.join()
        self.cpu = time.thread_time() - cpu

    async def at_full_speed(self, seconds: float, backlog: int, worked: Callable[[], Awaitable[int]]) -> None:
        """Keep `backlog` messages on their way for some time."""
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            for _ in range(await worked() + backlog - len(self.due)):
                self._add(time.monotonic())
            await asyncio.sleep(0.02)
        await self._waiting.join()

    def _add(self, due: float) -> None:
        self._waiting.put_nowait(len(self.due))
        self.due.append(due)

    async def _send(self, url: str) -> None:
        connector, timeout = aiohttp.TCPConnector(keepalive_timeout=600), aiohttp.ClientTimeout(PATIENCE)
        async with aiohttp.ClientSession(connector=connector, timeout=timeout, raise_for_status=True) as session:
            while True:
                number = await self._waiting.get()
                async with session.post(url, data=msgspec.json.encode(Order(number, f"customer-{number}", NOTE))):
                    self._waiting.task_done()
