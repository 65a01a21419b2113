"""pgqueuer, the peer of the Postgres queue."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any

import asyncpg
import msgspec

from benchmarks.common.queue import NAME
from benchmarks.common.tally import Tally, decode, jobs
from benchmarks.harness import Sample, Window

if TYPE_CHECKING:
    from pgqueuer import Queries

BATCH_SIZE = 500  # the fastest of 10, 100 and 500
SETTINGS = f"pgqueuer has `batch_size={BATCH_SIZE}`, and also keeps a history."


@asynccontextmanager
async def pgqueuer_table(dsn: str) -> AsyncIterator[tuple[asyncpg.Connection, Queries]]:
    """Yield a connection to pgqueuer's empty tables."""
    from pgqueuer import Queries
    from pgqueuer.db import AsyncpgDriver

    sql = await asyncpg.connect(dsn)
    try:
        queries = Queries(AsyncpgDriver(sql))
        if not await sql.fetchval("select to_regclass('pgqueuer')"):
            await queries.install()
        await sql.execute("truncate pgqueuer, pgqueuer_log")
        yield sql, queries
    finally:
        await sql.close()


async def pgqueuer_drain(dsn: str, pid: int, count: int) -> Sample:
    """Empty a queue with pgqueuer."""
    from pgqueuer import PgQueuer, models

    tally = Tally(count, pid, warm=count // 10)
    async with pgqueuer_table(dsn) as (sql, queries), pgqueuer_table(dsn) as (own, _):
        await queries.enqueue([NAME] * count, list(map(msgspec.json.encode, jobs(count))), [0] * count)
        queuer = PgQueuer.from_asyncpg_connection(own)

        @queuer.entrypoint(NAME)
        async def handle(job: models.Job) -> None:
            await tally.one(decode(job.payload or b""))

        return await _emptied(sql, "pgqueuer", tally, queuer.run(batch_size=BATCH_SIZE))


async def pgqueuer_publish(dsn: str, pid: int, body: bytes, count: int) -> Sample:
    """Store jobs with pgqueuer, 100 per call."""
    calls = -(-count // 100)
    async with pgqueuer_table(dsn) as (sql, queries):
        with Window(pid) as window:
            for _ in range(calls):
                await queries.enqueue([NAME] * 100, [body] * 100, [0] * 100)
        assert await sql.fetchval("select count(*) from pgqueuer") == calls * 100
    return window.sample(calls * 100)


async def _emptied(sql: asyncpg.Connection, table: str, tally: Tally, work: Any) -> Sample:
    await sql.execute(f"vacuum analyze {table}")
    working = asyncio.create_task(work)
    try:
        with tally.window:
            await tally.done.wait()
            while await sql.fetchval(f"select exists (select from {table})"):  # noqa: ASYNC110 - it tells nobody
                await asyncio.sleep(0.005)
    finally:
        working.cancel()
        await asyncio.wait({working}, timeout=10)
    return tally.sample(0)
