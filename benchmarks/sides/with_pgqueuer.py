"""pgqueuer. Its own limit of concurrency would force small batches, so a semaphore limits the real handlers."""

import asyncio

import asyncpg
import msgspec
from pgqueuer import PgQueuer, Queries
from pgqueuer.db import AsyncpgDriver
from pgqueuer.models import Job

from .work import AT_ONCE, CLAIM, PREFETCH, Work


async def fill(work: Work) -> None:
    queries = Queries(AsyncpgDriver(await asyncpg.connect(work.plan.url)))
    await queries.install()
    for chunk in work.chunks():
        await queries.enqueue([work.plan.name] * len(chunk), list(map(msgspec.json.encode, chunk)), [0] * len(chunk))


async def consume(work: Work) -> None:
    async def handle(job: Job) -> None:
        await work.handle(work.decode(job.payload or b""))

    async def limited(job: Job) -> None:
        async with handlers:
            await handle(job)

    plan = work.plan
    handlers = asyncio.Semaphore(AT_ONCE)
    queuer = PgQueuer.from_asyncpg_connection(await asyncpg.connect(plan.url))
    queuer.entrypoint(plan.name)(limited if plan.is_real else handle)
    # Without a limit, it would claim most of the slow jobs before the window.
    await queuer.run(batch_size=CLAIM, max_concurrent_tasks=PREFETCH if plan.is_real else None)
