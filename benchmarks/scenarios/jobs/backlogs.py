"""Each library publishes a backlog of jobs, and then empties it. The first tenth warms it up."""

import asyncio
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import asyncpg
import msgspec

from benchmarks.common.queue import GROUP, NAME, Job, ask
from benchmarks.common.tally import Tally, decode, jobs
from benchmarks.harness import Sample, Window
from benchmarks.peers.postgres_queues import BATCH_SIZE, pgqueuer_table
from streamfw import App, subscriber
from streamfw.jobs import Jobs
from tests.services.redis import Redis

PUBLISHED = "published/s"
AT_ONCE, CALL = 16, 500  # handlers of streamfw and procrastinate, and jobs in one publish


class Servers(NamedTuple):
    """Postgres with its pid, and Redis."""

    dsn: str
    pid: int
    redis: Redis

    @property
    def redis_pid(self) -> int:
        assert self.redis.process is not None
        return self.redis.process.pid


async def _publish(rows: int, call: Callable[[list[Job]], Awaitable[object]]) -> float:
    """Return the jobs per second."""
    backlog, began = jobs(rows), time.perf_counter()
    for start in range(0, rows, CALL):
        await call(backlog[start : start + CALL])
    return rows / (time.perf_counter() - began)


async def _drain(dsn: str, tally: Tally, work: Coroutine[Any, Any, object], left: str, published: float) -> Sample:
    """Run `work` until all jobs are handled, and the statement `left` returns 0."""
    sql = await asyncpg.connect(dsn)
    await sql.execute("vacuum analyze")
    await sql.execute("checkpoint")
    working = asyncio.create_task(work)
    working.add_done_callback(lambda _: tally.done.set())
    try:
        with tally.window:
            await tally.done.wait()
            while not working.done() and await sql.fetchval(left):  # noqa: ASYNC110 - it tells nobody
                await asyncio.sleep(0.005)
        assert not working.done(), f"the worker has ended: {working.result()}"
    finally:
        working.cancel()
        await asyncio.wait({working}, timeout=30)
        await sql.close()
    sample = tally.sample(0)
    sample.extra = {PUBLISHED: published}
    return sample


async def with_streamfw(on_redis: bool, servers: Servers, rows: int) -> Sample:
    tally, records = Tally(rows, servers.pid, warm=rows // 10), Jobs(NAME)
    if on_redis:
        tally.window = Window(servers.pid, [servers.redis_pid])
    redis_url = f"{servers.redis.url}?accept_data_loss=true"
    brokers = {"default": redis_url, "db": servers.dsn} if on_redis else {"default": servers.dsn}

    @subscriber(NAME, workers=AT_ONCE)
    async def total(job: Job) -> dict[str, int]:
        await tally.one(job)
        return {"id": job.id, "total": 3 * job.quantity}

    def app(*handlers: Any) -> App:
        return App(*handlers, name=GROUP, brokers=brokers, store="db" if on_redis else None, components=[records])

    async def work() -> None:
        async with app(total).running():
            await asyncio.Event().wait()

    with servers.redis.client() as client:
        client.flushall()
    await ask(servers.dsn, "truncate streamfw.message, streamfw.job")
    async with app(total).running():  # the group exists from now on
        pass
    async with app().running() as publisher:
        published = await _publish(rows, lambda some: publisher.publish_many(NAME, some))
    left = f"select {rows} - count(value) + (select count(*) from streamfw.message) from streamfw.job"
    return await _drain(servers.dsn, tally, work(), left, published)


async def with_pgqueuer(servers: Servers, rows: int) -> Sample:
    from pgqueuer import PgQueuer, models

    tally = Tally(rows, servers.pid, warm=rows // 10)
    async with pgqueuer_table(servers.dsn) as (sql, queries):
        published = await _publish(
            rows,
            lambda some: queries.enqueue([NAME] * len(some), list(map(msgspec.json.encode, some)), [0] * len(some)),
        )
        queuer = PgQueuer.from_asyncpg_connection(sql)

        @queuer.entrypoint(NAME)
        async def total(job: models.Job) -> None:
            await tally.one(decode(job.payload or b""))

        left = "select count(*) from pgqueuer"
        return await _drain(servers.dsn, tally, queuer.run(batch_size=BATCH_SIZE), left, published)


async def with_procrastinate(servers: Servers, rows: int) -> Sample:
    import procrastinate

    tally = Tally(rows, servers.pid, warm=rows // 10)
    connector = procrastinate.PsycopgConnector(conninfo=servers.dsn, min_size=AT_ONCE + 2, max_size=AT_ONCE + 2)
    app = procrastinate.App(connector=connector)

    @app.task(name="total")
    async def total(**fields: Any) -> None:
        await tally.one(Job(**fields))

    async with app.open_async():
        if not await ask(servers.dsn, "select count(to_regclass('procrastinate_jobs'))"):
            await app.schema_manager.apply_schema_async()
        await ask(servers.dsn, "truncate procrastinate_jobs cascade")
        published = await _publish(rows, lambda some: total.batch_defer_async(*map(msgspec.structs.asdict, some)))
        work = app.run_worker_async(concurrency=AT_ONCE, install_signal_handlers=False)
        left = "select count(*) from procrastinate_jobs where status <> 'succeeded'"
        return await _drain(servers.dsn, tally, work, left, published)


async def with_celery(pool: Sequence[str], servers: Servers, rows: int) -> Sample:
    from celery import Celery

    broker, backend = f"{servers.redis.url}/1", f"{servers.redis.url}/0"
    command = [sys.executable, "-W", "ignore", "-m", "celery", "-A", "celery_app", "-b", broker]
    command += ["--result-backend", backend, "worker", *pool, "--loglevel", "ERROR"]
    command += ["--without-gossip", "--without-mingle", "--without-heartbeat"]

    async def send(some: list[Job]) -> None:
        for job in some:
            app.send_task("total", kwargs=msgspec.structs.asdict(job), producer=producer)

    async def stored(least: int) -> int:
        while (count := client.dbsize()) < least:
            assert worker.poll() is None, "Celery's worker has ended"
            await asyncio.sleep(0.01)
        return int(count)

    with servers.redis.client() as client:
        client.flushall()
        # Without a back end, the sender does not subscribe to each result.
        with Celery(broker=broker, set_as_current=False) as app, app.producer_or_acquire() as producer:
            published = await _publish(rows, send)
        # The start may block the loop, because nothing is measured yet.
        with subprocess.Popen(command, cwd=Path(__file__).parent, stdout=subprocess.DEVNULL) as worker:  # noqa: ASYNC220
            try:
                before = await stored(rows // 10)
                with Window(servers.redis_pid, [worker.pid]) as window:
                    await stored(rows)
            finally:
                worker.terminate()
    return window.sample(max(1, rows - before), **{PUBLISHED: published})
