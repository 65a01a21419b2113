"""Sends each body as JSON, like a program in another language. Prints the reply or the job's result."""

import asyncio
import os

from cases import CASES, show
from worker import app, jobs


async def ask(case):
    if os.environ["ANSWER"] == "reply":
        answer = await app.request(case.name, case.body, case.annotation, timeout=60)
    else:
        job = await app.publish(case.name, case.body)
        answer = await jobs.result(job, case.annotation, timeout=60)
    show(case, answer)


async def main():
    async with app.running(subscribe=False):
        await asyncio.gather(*[ask(case) for case in CASES])


asyncio.run(main())
