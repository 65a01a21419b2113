"""CPU per broadcast with one listener, and with 10,000 of different keys: ``python -m benchmarks.listeners [URL]``.

Each listener has a task, and the messages go to the keys in turn. The time includes publishing. The default broker is
memory, where the listeners have the largest share of it.
"""

import asyncio
import statistics
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager

from streamfw import App, Broadcast

MESSAGES = 10_000
ROUNDS = 5


@asynccontextmanager
async def listening(url: str, listeners: int, burst: int) -> AsyncIterator[Callable[[int], Awaitable[None]]]:
    """Yield a function that publishes some messages, `burst` at a time, and waits for their arrival."""
    name = Broadcast("prices")
    arrived = asyncio.Event()
    missing = 0

    async def read(numbers: AsyncIterator[int]) -> None:
        nonlocal missing
        async for _ in numbers:
            missing -= 1
            if not missing:
                arrived.set()

    async def send(messages: int) -> None:
        nonlocal missing
        for first in range(0, messages, burst):
            missing = burst
            arrived.clear()
            for number in range(first, first + burst):
                await app.publish(name, number, key=str(number % listeners))
            await arrived.wait()

    async with App(broker=url, watchdog=None).running() as app, asyncio.TaskGroup() as tasks, AsyncExitStack() as stack:
        for key in range(listeners):
            tasks.create_task(read(await stack.enter_async_context(app.listen(name, int, key=str(key)))))
        await send(burst)
        yield send


async def cpu_per_message(url: str, listeners: int, burst: int) -> float:
    """Return the median of the rounds, in microseconds."""
    rounds = []
    async with listening(url, listeners, burst) as send:
        for _ in range(ROUNDS):
            began = time.process_time()
            await send(MESSAGES)
            rounds.append((time.process_time() - began) / MESSAGES * 1e6)
    return statistics.median(rounds)


def main(url: str = "memory://") -> None:
    """Print both figures and their ratio, for single messages and for bursts."""
    for burst in (1, 100):
        one = asyncio.run(cpu_per_message(url, 1, burst))
        many = asyncio.run(cpu_per_message(url, 10_000, burst))
        print(f"{burst} at a time: {one:.1f} us with one listener, {many:.1f} us with 10,000, ratio {many / one:.2f}")


if __name__ == "__main__":
    main(*sys.argv[1:])
