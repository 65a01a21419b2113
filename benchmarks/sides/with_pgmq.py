"""A loop on pgmq's client, with its SQL-only install. Two readers let the client and the server work at once."""

import asyncio
from importlib.resources import files

import asyncpg
from pgmq.async_queue import PGMQueue

from .work import CLAIM, PATIENCE, Work


async def connected(url: str) -> PGMQueue:
    queue = PGMQueue(conn_string=url, pool=await asyncpg.create_pool(url, min_size=2, max_size=2), init_extension=False)
    await queue.init()
    return queue


async def fill(work: Work) -> None:
    queue = await connected(work.plan.url)
    await queue.pool.execute(files("pgmq.sql").joinpath("pgmq.sql").read_text())
    await queue.create_queue(work.plan.name)
    for chunk in work.chunks():
        await queue.send_batch(work.plan.name, chunk)


async def consume(work: Work) -> None:
    async def read() -> None:
        while True:
            rows = await queue.read_with_poll(work.plan.name, vt=PATIENCE, qty=CLAIM)
            async with handlers:
                await work.handle_all([row.message for row in rows], work.convert)
            await queue.delete_batch(work.plan.name, [row.msg_id for row in rows])

    queue = await connected(work.plan.url)
    handlers = asyncio.Lock()
    await asyncio.gather(read(), read())
