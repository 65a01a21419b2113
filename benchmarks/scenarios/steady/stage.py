"""Running replicas with their web process, and what is measured on them."""

import asyncio
import os
import random
import signal
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from statistics import median

from benchmarks.harness import Sample, tree_cpu
from benchmarks.scenarios.transports.children import Child, started

from .roles import BY_KEY, PGQUEUER, PLAIN, RELAY, SHARED, Event, Send, Setup, replica, web

MEDIAN, P99, WAIT = "median ms", "p99 ms", "wait ms"
_PATIENCE = 30.0  # seconds until all messages must be handled


@dataclass
class Stage:
    """`server`: its process, or 0 if it has none."""

    setup: Setup
    replicas: list[Child]
    send: Send
    server: int

    async def traffic(self, rate: int, count: int) -> Sample:
        """Send `count` messages at random times. The CPU is that of the replicas and the server."""
        before, began = await self._cpu(), time.monotonic()
        await self._send_many(rate, count)
        await asyncio.sleep(0.1)  # for the last settlements
        waits = sorted(await self._waits(count)) if self.replicas else [0.0]
        client, server = (now - then for then, now in zip(before, await self._cpu(), strict=True))
        figures = {MEDIAN: median(waits) * 1000, P99: waits[len(waits) * 99 // 100] * 1000}
        return Sample(count, time.monotonic() - began, client, server, figures)

    async def _send_many(self, rate: int, count: int) -> None:
        chance, names, loop = random.Random(rate), self.setup.names, asyncio.get_running_loop()
        due = loop.time()
        async with asyncio.TaskGroup() as sending:
            for _ in range(count):
                due += chance.expovariate(rate)
                await asyncio.sleep(due - loop.time())
                key = f"customer-{chance.randrange(1000)}"
                sending.create_task(self._send(chance.choice(names), key))

    async def _send(self, name: str, key: str, pause: float = 0.0) -> None:
        await self.send(name, key, Event(time.monotonic(), pause))

    async def _first(self, pause: float = 0.0) -> Child:
        """Send a message, and return the replica that begins it."""
        await self._send(self.setup.names[0], "first", pause)
        async with asyncio.timeout(_PATIENCE):
            while True:
                for one in self.replicas:
                    if await one.ask("waits"):
                        return one

    async def _cpu(self) -> tuple[float, float]:
        return sum([await one.ask("cpu") for one in self.replicas]), tree_cpu(self.server) if self.server else 0.0

    async def _waits(self, count: int, replicas: list[Child] | None = None) -> list[float]:
        waits: list[float] = []
        async with asyncio.timeout(_PATIENCE):
            while True:
                for one in replicas or self.replicas:
                    waits += await one.ask("waits")
                if len(waits) >= count:
                    return waits
                await asyncio.sleep(0.1)

    async def takeover(self, fault: signal.Signals | None) -> Sample:
        """Measure the wait of a message, when the first replica gets a signal or has just begun a slow message.
        A shared reader holds another key when it gets the signal."""
        name, began = self.setup.names[0], time.monotonic()
        first = await self._first(pause=0.0 if fault and self.setup.reader != SHARED else 2.0)
        if fault:
            await asyncio.sleep(0.6)  # until it has settled, and the other has seen that
            os.kill(first.pid, fault)
        try:
            await self._send(name, "second")
            waits = await self._waits(1, [one for one in self.replicas if not (fault and one is first)])
        finally:
            if fault is signal.SIGSTOP:
                os.kill(first.pid, signal.SIGCONT)
        return Sample(1, time.monotonic() - began, 0.0, 0.0, {WAIT: waits[0] * 1000})


@asynccontextmanager
async def staged(setup: Setup, replicas: int, server: int, loop: str) -> AsyncIterator[Stage]:
    """Start the processes, and warm them up."""
    async with started(loop, *[partial(replica, setup)] * replicas) as children, web(setup) as send:
        stage = Stage(setup, children, send, server)
        if replicas > 1 and setup.reader not in (PGQUEUER, PLAIN):  # until the keys are divided, and all stand in line
            await asyncio.sleep(3.0 if setup.reader in (BY_KEY, RELAY) else 1.5)
        await stage.traffic(300, 600 if setup.reader == BY_KEY else 150)  # until its sessions have kept their plans
        yield stage
