"""Publishes tracked messages as fast as it can, and writes down each one whose publish has returned."""

import asyncio
import itertools
import os
import sys
from typing import TextIO

from streamfw import App
from streamfw.outbox import Tracked

NAME = "tracked.orders"
AGAIN = 2.0


async def publish(store: str, events: str, ledger: TextIO) -> None:
    """Publish until the process is killed."""
    tracked = Tracked("db", [NAME], again=AGAIN)
    app = App(name="publisher", brokers={"default": events, "db": store}, publish_middleware=[tracked])

    async def publisher(number: int) -> None:
        for turn in itertools.count():
            order = f"{os.getpid()}-{number}-{turn}"
            await app.publish(NAME, order)
            ledger.write(f"{order}\n")

    async with app.running():
        await asyncio.gather(*(publisher(number) for number in range(4)))


if __name__ == "__main__":
    with open(sys.argv[3], "w", buffering=1, encoding="utf-8") as file:
        asyncio.run(publish(sys.argv[1], sys.argv[2], file))
