"""Postgres notifies those who wait for a job, and nobody else."""

import asyncio
import re
from contextlib import aclosing
from dataclasses import replace

import pytest

from streamfw import App, subscriber
from streamfw.jobs import Finished, JobFailed, Jobs, Progress
from streamfw_postgres import PostgresBroker
from streamfw_postgres.jobs import listener
from tests.features.jobs.kit import Detailed
from tests.helpers import PATIENCE, eventually
from tests.manual.blocks import ROOT
from tests.services.pgbouncer import pgbouncer

from .test_watch import is_awaited, no_polls, web_beside  # noqa: F401

pytestmark = [pytest.mark.postgres, pytest.mark.usefixtures("migrated")]
without_polls = pytest.mark.usefixtures("no_polls")
LISTENERS = """select array(select pid from pg_stat_activity
  where datname = current_database() and application_name = 'streamfw waiting for jobs')"""


@pytest.fixture
async def sql(database):
    connection = await database.as_superuser().connect()
    yield connection
    await connection.close()


async def has_entries(sql, count):
    async def is_reached():
        return await sql.fetchval("select count(*) from streamfw.job_waiter") == count

    await eventually(is_reached)


def gated(gate, **options):
    @subscriber("q", **options)
    async def work(number: int) -> int:
        await gate.wait()
        return number

    return work


@pytest.mark.sampled
@without_polls
@pytest.mark.parametrize("ending", ["return", "commit", "details", "cancel", "set"])
async def test_another_process_is_notified(database, sql, ending):
    gate = asyncio.Event()

    @subscriber("merge")
    async def merge(finished: Finished[None]) -> int:
        return 7

    kind = Detailed if ending == "details" else Jobs
    jobs, of_worker = kind("q"), kind("q")
    work = gated(gate, transactional=ending == "commit")
    worker = App(work, merge, name="shop", broker=database.dsn, components=[of_worker])
    async with worker.running(), App(broker=database.dsn, components=[jobs]).running() as web:
        if ending == "set":
            id = await jobs.publish_all("q", [1], then="merge")
        else:
            id = await web.publish("q", 7, delay=600 if ending == "cancel" else 0)
        result = asyncio.create_task(jobs.result(id, int, timeout=None))
        await has_entries(sql, 2 if ending == "set" else 1)
        await asyncio.sleep(0.05)  # the read after the entry should not be what finds the end
        gate.set()
        if ending == "cancel":
            await of_worker.cancel(id)
        await eventually(result.done)
        assert isinstance(result.exception(), JobFailed) if ending == "cancel" else result.result() == 7


@without_polls
async def test_progress_is_notified(database):
    steps = asyncio.Semaphore(0)

    @subscriber("q")
    async def work(count: int, progress: Progress) -> None:
        for step in range(count):
            progress.report(step)
            await steps.acquire()

    async with web_beside(database.dsn, work) as (web, jobs), asyncio.timeout(PATIENCE):
        async for job in jobs.watch(await web.publish("q", 3)):
            if job.state == "running":
                steps.release()
    assert (job.state, job.progress) == ("done", 2)


@without_polls
async def test_a_notification_during_a_watchers_read_is_not_lost(database, sql, monkeypatch):
    jobs, other = Jobs("q"), Jobs("q")
    async with (
        App(broker=database.dsn, components=[other]).running(),
        App(broker=database.dsn, components=[jobs]).running() as web,
    ):
        id = await web.publish("q", 1)
        gone = asyncio.create_task(jobs.result(id, int))  # it leaves its entry behind
        await has_entries(sql, 1)
        await asyncio.sleep(0.05)
        gone.cancel()
        await asyncio.wait([gone])
        records = jobs._keeper().ledger.records
        read = records.read

        async def read_and_miss(keys):
            rows = await read(keys)
            await other.cancel(id)  # it returns a tenth of a second after its write
            return rows

        async with aclosing(jobs.watch(id)) as changes:
            await anext(changes)
            monkeypatch.setattr(records, "read", read_and_miss)
            assert (await asyncio.wait_for(anext(changes), PATIENCE)).state == "cancelled"


@without_polls
async def test_a_thousand_waiters_share_a_session_that_hears_only_of_their_jobs(database, sql, monkeypatch):
    monkeypatch.setattr(listener, "CHECK_INTERVAL", 0.05)
    monkeypatch.setattr(listener, "IDLE_SECONDS", 0.1)
    gate = asyncio.Event()
    heard = set()

    async def has_no_listener():
        return not await sql.fetchval(LISTENERS)

    async with web_beside(database.dsn, gated(gate, workers=50)) as (web, jobs):
        unawaited = await web.publish_many("q", range(10))
        ids = await web.publish_many("q", range(1000))
        assert await has_no_listener()
        results = asyncio.gather(*(jobs.result(id, int, timeout=None) for id in ids))
        await has_entries(sql, 1000)
        (pid,) = await sql.fetchval(LISTENERS)
        await sql.add_listener(f"streamfw_jobs_{pid}", lambda *notification: heard.add(notification[-1]))
        gate.set()
        assert await asyncio.wait_for(results, PATIENCE) == list(range(1000))
        await has_entries(sql, 0)
        await eventually(has_no_listener)
    assert heard == set(ids) and heard.isdisjoint(unawaited)


@without_polls
async def test_a_lost_session_is_replaced(database, sql):
    gate = asyncio.Event()
    async with web_beside(database.dsn, gated(gate)) as (web, jobs):
        result = asyncio.create_task(jobs.result(await web.publish("q", 7), int, timeout=None))
        await has_entries(sql, 1)
        (lost,) = await sql.fetchval(LISTENERS)
        await sql.execute("select pg_terminate_backend($1, 60000)", lost)
        await eventually(lambda: sql.fetchval("select exists (select from streamfw.job_waiter where pid <> $1)", lost))
        await has_entries(sql, 1)  # the lost session's entry is gone
        gate.set()
        assert await asyncio.wait_for(result, PATIENCE) == 7


async def test_the_poll_finds_a_cancellation_in_a_callers_transaction(database, sql):
    jobs = Jobs("q")
    async with App(broker=database.dsn, components=[jobs]).running() as web:
        id = await web.publish("q", 1)
        result = asyncio.create_task(jobs.result(id, int, timeout=None))
        await has_entries(sql, 1)
        await asyncio.sleep(0.3)  # until the short pauses are over
        async with sql.transaction():
            await jobs.cancel(id, using=sql)
        with pytest.raises(JobFailed, match="cancelled"):
            await asyncio.wait_for(result, PATIENCE)


@pytest.mark.parametrize("isolation", ["repeatable_read", "serializable"])
async def test_a_waiter_does_not_fail_the_transaction_of_a_handler(database, isolation):
    gate = asyncio.Event()
    url = f"{database.dsn}{'&' if '?' in database.dsn else '?'}isolation={isolation}"
    async with web_beside(url, gated(gate, transactional=True)) as (web, jobs):
        id = await web.publish("q", 7)
        async for job in jobs.watch(id, timeout=PATIENCE):
            if job.state == "running":
                gate.set()
    assert (job.state, job.attempt) == ("done", 1)


@without_polls
async def test_the_rights_of_the_manual_are_enough(database, sql):
    text = (ROOT / "docs/brokers/postgres-operation.md").read_text()
    (of_service,) = re.findall(r"```sql\n(grant usage on schema streamfw to service.*?)```", text, re.DOTALL)
    (of_web,) = re.findall(r"```sql\n(create role web.*?)```", text, re.DOTALL)
    recipe = f"create role service login password 'secret'; {of_service} {of_web}"
    await sql.execute(re.sub(r"\b(web|service)\b", r"watching_\1", recipe))  # roles belong to the shared server
    gate = asyncio.Event()
    jobs = Jobs("q")
    service, web = (replace(database, user=f"watching_{role}", password="secret").dsn for role in ("service", "web"))
    try:
        async with (
            App(gated(gate), name="shop", broker=service, components=[Jobs("q")]).running(),
            App(broker=web, components=[jobs]).running() as app,
        ):
            result = asyncio.create_task(jobs.result(await app.publish("q", 7), int, timeout=None))
            await has_entries(sql, 1)
            gate.set()
            assert await asyncio.wait_for(result, PATIENCE) == 7
    finally:
        await sql.execute("drop owned by watching_web, watching_service; drop role watching_web, watching_service")


@pytest.mark.sampled
@pytest.mark.pgbouncer
@pytest.mark.parametrize("way", ["transaction", "direct_url", "session"])
async def test_behind_a_pooler(database, sql, way, request):
    if way != "transaction":
        request.getfixturevalue("no_polls")
    gate = asyncio.Event()
    jobs = Jobs("q")
    with pgbouncer(database, "session" if way == "session" else "transaction") as pooled:
        broker = PostgresBroker(pooled.dsn, direct_url=database.dsn if way == "direct_url" else None)
        async with (
            App(gated(gate), name="shop", broker=pooled.dsn, components=[Jobs("q")]).running(),
            App(broker=broker, components=[jobs]).running() as web,
        ):
            result = asyncio.create_task(jobs.result(await web.publish("q", 7), int, timeout=None))
            await is_awaited(jobs)
            await asyncio.sleep(0.3)  # until the short pauses are over
            await has_entries(sql, 0 if way == "transaction" else 1)
            gate.set()
            assert await asyncio.wait_for(result, PATIENCE) == 7
