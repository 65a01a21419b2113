"""Publishes and handles a job, and prints its id: ``storing_a_job.py URL``."""

import asyncio
import sys

from streamfw import App, subscriber
from streamfw.jobs import Jobs


@subscriber("work")
async def work(number: int) -> int:
    return number + 1


async def main(url):
    jobs = Jobs("work")
    async with App(work, broker=url, name="shop", components=[jobs]).running() as app:
        await jobs.result(id := await app.publish("work", 1), int)
        print(id)


asyncio.run(main(*sys.argv[1:]))
