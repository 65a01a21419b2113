"""Decodes each type in a process of its own, as a body, a reply or a job's result. ROUTE says which.

Related types share code, such as UUID and UUID4, so only here is each one the first. This process imports and forks.
"""

import asyncio
import multiprocessing
import os

from cases import CASES, show

from streamfw import App, subscriber
from streamfw.jobs import Jobs

ROUTE = os.environ["ROUTE"]


async def decode(case):
    @subscriber("body")
    async def receive(body: case.annotation) -> None:
        show(case, body)

    @subscriber("answer")
    async def answer(body: bytes) -> bytes:
        return body

    jobs = Jobs("body", "answer")
    async with App(receive, answer, name="shop", components=[jobs]).running() as app:
        match ROUTE:
            case "body":
                await jobs.result(await app.publish("body", case.body), object)
            case "reply":
                show(case, await app.request("answer", case.body, case.annotation))
            case "result":
                show(case, await jobs.result(await app.publish("answer", case.body), case.annotation))


def run(case):
    asyncio.run(decode(case))


for case in CASES:
    process = multiprocessing.get_context("fork").Process(target=run, args=[case])
    process.start()
    process.join()
