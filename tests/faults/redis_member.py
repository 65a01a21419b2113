"""Three groups on one Redis stream: ``python -m tests.faults.redis_member URL LOG``. Some handlers fail at first."""

import asyncio
import random
import sys
import time
from pathlib import Path

from streamfw import App, Backoff, Batch, Message
from tests.faults.lines import LineFile

NAME, GROUPS, KEYS = "numbers", ("single", "batch", "ordered"), 10
LEASE = 2.0  # seconds


def app_of(broker, ledger):
    async def begin():
        ledger.write("begun")
        yield

    async def handle(group, numbers, fails=False):
        await asyncio.sleep(random.uniform(0, 0.02))
        if fails:
            raise RuntimeError("fails at first")
        ledger.write(*(f"{group} {number} {time.monotonic()}" for number in numbers))

    app = App(name="default", broker=broker, lifespan=begin, drain_timeout=30)
    backoff = Backoff(first=0.05, max=0.2)

    @app.subscriber(NAME, group="single", workers=8, backoff=backoff)
    async def single(number: int, message: Message):
        await handle("single", [number], number % 23 == 0 and message.attempt == 1)

    @app.subscriber(NAME, group="batch", batch=Batch(20, wait=0.05))
    async def batch(numbers: list[int]):
        await handle("batch", numbers)

    @app.subscriber(NAME, group="ordered", workers=8, ordered_by="key", backoff=backoff)
    async def ordered(number: int, message: Message):
        await handle("ordered", [number], number % 23 == 0 and message.attempt == 1)

    return app


if __name__ == "__main__":
    from streamfw_redis import RedisBroker  # other brokers use the app too

    app_of(RedisBroker(sys.argv[1], lease=LEASE, poll=0.2), LineFile(Path(sys.argv[2]))).run()
