"""Claims all messages by row locks, prints their attempts, and dies with them. Argument: the URL."""

import asyncio
import os
import sys

from streamfw.broker import Subscription
from streamfw_postgres import PostgresBroker


async def main():
    async with PostgresBroker(sys.argv[1], form="rowlock").connect() as connection:
        source = await connection.open(Subscription("q", "g", attempts=9))
        source._timing.tick_at = float("inf")  # so that the claim itself has to find the entry
        print(*{delivery.attempt for delivery in await source.fetch(100, 10**6)}, flush=True)
        os._exit(0)


asyncio.run(main())
