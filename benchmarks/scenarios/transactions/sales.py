"""One insert per message, in a transaction that also removes the message."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Unpack

import asyncpg
import msgspec

from benchmarks.common import marks
from benchmarks.common.queue import BODY, GROUP, NAME, Job, Queue
from benchmarks.harness import Case, Sample
from benchmarks.peers.postgres_queues import pgqueuer_table
from streamfw import App, SharedCommit, subscriber
from streamfw.inbox import Inbox
from streamfw.vocabulary.declaration import SubscriberOptions
from streamfw_postgres import Transaction

from .site import Site

__all__ = ["ABOUT", "cases"]

WORKERS, SHARED = 8, 50
ABOUT = (
    f"{WORKERS} workers insert a row per message, in the transaction that removes the message. pgqueuer commits the "
    "two separately, so it may insert twice."
)
INSERT = "insert into sold values ($1, $2)"
TAKE = """
delete from streamfw.message where id = any(array(
  select id from streamfw.message where consumer = $1 and run_at is null
  order by priority, id limit 1 for update skip locked))
returning body"""
READ = "select id::text as row_id, body from streamfw.message order by id limit 500"
decode = msgspec.json.Decoder(Job).decode


def cases(site: Site) -> list[Case]:
    """Return the cases of one network."""
    rows = 3800 if site.delay else 7500
    found = [
        site.case("insert: by hand", _by_hand, 1700 if site.delay else rows),
        site.case("insert: streamfw", _ours, rows),
        site.case("insert: pgqueuer, not atomic", _pgqueuer, rows),
    ]
    if not site.delay:
        found += [
            site.case("with an inbox: by hand", _marking_by_hand, 3800),
            site.case("with an inbox: streamfw", partial(_ours, middleware=[Inbox()]), 3800),
            site.case(f"{SHARED} per commit: streamfw", partial(_ours, commit=SharedCommit(SHARED)), 28_000),
        ]
    return found


class _Sales:
    """Inserts rows. The window opens when all workers have a connection and a message."""

    def __init__(self, site: Site, count: int, sql: asyncpg.Connection) -> None:
        self.sql, self._count, self._left = sql, count, count
        self._window, self._waiting = site.window(), 0
        self._begun, self._inserted = asyncio.Event(), asyncio.Event()

    async def insert(self, db: asyncpg.Connection, job: Job) -> None:
        if self._waiting < WORKERS:
            self._waiting += 1
            if self._waiting == WORKERS:
                self._window.__enter__()
                self._begun.set()
            await self._begun.wait()
        await db.execute(INSERT, job.id, job.quantity)
        self._left -= 1
        if not self._left:
            self._inserted.set()

    async def sample(self, table: str = "streamfw.message") -> Sample:
        """Wait until the queue in `table` is empty, and check that each message has one row."""
        await self._inserted.wait()
        while await self.sql.fetchval(f"select exists (select from {table})"):  # noqa: ASYNC110
            await asyncio.sleep(0.001)
        self._window.__exit__()
        assert await self.sql.fetchval("select count(*) from sold") == self._count
        return self._window.sample(self._count)


@asynccontextmanager
async def _sales(site: Site, count: int) -> AsyncIterator[_Sales]:
    sql = await asyncpg.connect(site.direct)
    try:
        await sql.execute(
            "create table if not exists sold (id int primary key, quantity int); truncate sold, streamfw.inbox"
        )
        async with asyncio.timeout(120):
            yield _Sales(site, count, sql)
    finally:
        await sql.close()


async def _by_hand(site: Site, count: int) -> Sample:
    async def work() -> None:
        db = await asyncpg.connect(site.dsn, server_settings={"enable_seqscan": "off"})
        try:
            while True:
                async with db.transaction():
                    if not (rows := await db.fetch(TAKE, queue.consumer)):
                        return
                    await sales.insert(db, decode(rows[0][0]))
        finally:
            await db.close()

    async with _sales(site, count) as sales, asyncio.TaskGroup() as workers:
        queue = Queue(site.direct, sales.sql)
        await queue.load(count)
        for _ in range(WORKERS):
            workers.create_task(work())
        return await sales.sample()


async def _marking_by_hand(site: Site, count: int) -> Sample:
    take = marks.TAKE_AND_MARK.format(table="streamfw.message")
    async with _sales(site, count) as sales:
        await sales.sql.execute(marks.TABLES)
        await Queue(site.direct, sales.sql).load(count)
        async with marks.inbox(site.dsn, lambda db, body: sales.insert(db, decode(body)), take) as handle_once:
            while rows := await sales.sql.fetch(READ):
                await handle_once([(row_id, body) for row_id, body in rows])
            return await sales.sample()


async def _ours(site: Site, count: int, **options: Unpack[SubscriberOptions]) -> Sample:
    options |= {"group": GROUP, "workers": WORKERS, "transactional": True}

    @subscriber(NAME, **options)
    async def sell(job: Job, db: Transaction) -> None:
        await sales.insert(db, job)

    async with _sales(site, count) as sales:
        await Queue(site.direct, sales.sql).load(count)
        async with App(sell, name="default", broker=site.dsn).running():
            return await sales.sample()


async def _pgqueuer(site: Site, count: int) -> Sample:
    from pgqueuer import PgQueuer, models

    async with _sales(site, count) as sales, pgqueuer_table(site.direct) as (_, queries):
        bodies = await sales.sql.fetchval(f"select array_agg({BODY}) from generate_series(1, $1::int) g", count)
        await queries.enqueue([NAME] * count, bodies, [0] * count)
        await sales.sql.execute("vacuum analyze pgqueuer")
        own, *held = await asyncio.gather(*(asyncpg.connect(site.dsn) for _ in range(1 + WORKERS)))
        free = asyncio.Queue[asyncpg.Connection]()
        for db in held:
            free.put_nowait(db)
        queuer = PgQueuer.from_asyncpg_connection(own)

        @queuer.entrypoint(NAME)
        async def sell(job: models.Job) -> None:
            db = await free.get()
            await sales.insert(db, decode(job.payload or b""))
            free.put_nowait(db)

        running = asyncio.create_task(queuer.run(batch_size=SHARED))
        try:
            return await sales.sample("pgqueuer")
        finally:
            queuer.shutdown.set()
            await running
            await asyncio.gather(*(db.close() for db in (own, *held)))
