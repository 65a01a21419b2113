"""The middle one of a broker's three loops: our source without an app.

It uses only the contract of `streamfw.broker`, so it runs on every broker. Its cost above the loop on the raw client is
that of the broker's package. The service's cost above it is that of the runtime.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

from streamfw.broker import Broker, Settlement, Source, Subscription
from streamfw.outcome import ACK

__all__ = ["CLAIM", "SOURCE", "drain_source", "flushed", "open_source"]

SOURCE = "our source alone"
CLAIM = 500  # the largest fetch of an app: half of its default prefetch
_MAX_BYTES = 64 * 1024 * 1024
_FLUSH = 30.0  # seconds


@asynccontextmanager
async def open_source(broker: Broker, subscription: Subscription) -> AsyncIterator[Source]:
    """Connect, and open one source."""
    async with broker.connect() as connection:
        source = await connection.open(subscription)
        try:
            yield source
        finally:
            await source.close()


async def drain_source(
    source: Source, count: int, handle: Callable[[list[bytes]], Awaitable[object]], flush: bool = True
) -> None:
    """Fetch `count` messages, and await `handle` with the bodies of each fetch. Return when all are durably
    acknowledged. Without `flush`, the caller waits for that.

    One fetch is settled while the next one runs, as in an app. Raises the first error of a settlement.
    """

    async def settle(settlements: list[Settlement]) -> None:
        if errors := await source.settle(settlements):
            raise errors[0]

    deliveries = await source.fetch(min(CLAIM, count), _MAX_BYTES)
    while True:
        await handle([delivery.body for delivery in deliveries])
        settling = settle([Settlement(delivery, ACK) for delivery in deliveries])
        count -= len(deliveries)
        if not count:
            break
        _, deliveries = await asyncio.gather(settling, source.fetch(min(CLAIM, count), _MAX_BYTES))
    await settling
    if flush:
        await flushed(source)


async def flushed(source: Source) -> None:
    """Wait until the settlements are durable."""
    await source.flush(asyncio.get_running_loop().time() + _FLUSH)
