"""`watch` and `result` follow a job on every store, also from another app than the worker."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from streamfw import App, Backoff, DeadLetter, subscriber
from streamfw.contracts.store.jobs import JobStore
from streamfw.errors import BrokerClosed, BrokerUnavailable, NotRunning
from streamfw.integrations.sync import SyncApp
from streamfw.jobs import Finished, Jobs, Progress, UnknownJob, waiters
from streamfw.jobs.keys import report_key
from streamfw.testing import SyncTestApp, TestApp
from tests.features.jobs.kit import STORES, for_ever, reaches, store_url
from tests.helpers import PATIENCE, eventually


@pytest.fixture(params=STORES)
def url(request):
    return store_url(request.param, request)


@pytest.fixture
def no_polls(monkeypatch):
    monkeypatch.setattr(waiters, "SHORTEST_INTERVAL", 3600)
    monkeypatch.setattr(waiters, "LONGEST_INTERVAL", 3600)
    monkeypatch.setattr(waiters, "SHORT_PAUSES", ())


@asynccontextmanager
async def web_beside(url, *handlers):
    """Yield a web app and its jobs, while another app runs the handlers. In memory, both are one app."""
    jobs = Jobs("q")
    async with App(*handlers, name="shop", broker=url, components=[jobs]).running() as worker:
        if url == "memory://":
            yield worker, jobs
            return
        jobs = Jobs("q")
        async with App(name="shop", broker=url, components=[jobs]).running() as web:
            yield web, jobs


async def is_awaited(jobs):
    await eventually(lambda: jobs._keeper().ledger._waiters._poll_task is not None)


async def test_each_change_comes_once_until_the_end(url):
    """Each step of the handler waits until the watcher has seen the one before."""
    steps = asyncio.Semaphore(0)
    calls = []

    @subscriber("q", attempts=2, backoff=Backoff(first=0.01, jitter=False))
    async def work(number: int, progress: Progress) -> dict[str, int]:
        calls.append(number)
        for percent in (10, 20):
            progress.report(percent)
            await steps.acquire()
        if len(calls) == 1:
            raise ValueError("once more")
        return {"sum": number}

    seen = []
    async with web_beside(url, work) as (web, jobs):
        id = await web.publish("q", 7)
        async for job in jobs.watch(id, timeout=PATIENCE):
            seen.append((job.state, job.attempt, job.progress))
            if job.state == "running":
                steps.release()
        assert [job.state async for job in jobs.watch(id)] == ["done"]
        assert await jobs.result(id, object) == await jobs.result(id, dict[str, object]) == {"sum": 7}
        assert not jobs._keeper().ledger._waiters._events
    running = [("running", attempt, percent) for attempt in (1, 2) for percent in (10, 20)]
    assert [step for step in seen[seen[0][0] == "waiting" :] if step[0] != "retrying"] == [*running, ("done", 2, 20)]


async def test_a_set_is_followed_until_its_final_message_has_ended(url):
    gate = asyncio.Event()

    @subscriber("q", workers=2)
    async def work(waits: bool) -> None:
        if waits:
            await gate.wait()

    @subscriber("merge")
    async def merge(finished: Finished[None]) -> DeadLetter:
        return DeadLetter("no glue")

    async with web_beside(url, work, merge) as (_, jobs):
        id = await jobs.publish_all("q", [False, True], then="merge")
        async for job in jobs.watch(id, timeout=PATIENCE):
            if job.members == {"done": 1, "waiting": 1}:
                gate.set()
    assert (job.state, job.error, job.members) == ("dead", "no glue", {"done": 2})


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("url", "ending"),
    [
        (store, ending)
        for store in STORES
        for ending in ("return", "commit", "cancel", "set")
        if (store, ending) != ("memory", "commit")  # it has no transactions
    ],
    indirect=["url"],
)
async def test_the_app_that_ends_a_job_needs_no_poll(url, no_polls, ending):
    gate = asyncio.Event()

    @subscriber("q", transactional=ending == "commit")
    async def work(number: int) -> None:
        await gate.wait()

    @subscriber("merge")
    async def merge(finished: Finished[None]) -> None: ...

    jobs = Jobs("q")
    async with App(work, merge, name="shop", broker=url, components=[jobs]).running() as app:
        if ending == "set":
            id = await jobs.publish_all("q", [1], then="merge")
        else:
            id = await app.publish("q", 1, delay=600 if ending == "cancel" else 0)
        result = asyncio.create_task(jobs.result(id, None, timeout=None))
        await is_awaited(jobs)
        if ending == "cancel":
            await jobs.cancel(id)
        gate.set()
        await eventually(result.done)
        assert str(result.exception()) == (f"job {id!r} is cancelled" if ending == "cancel" else "None")


async def test_an_unknown_job_and_a_timeout():
    jobs = Jobs("q")
    async with App(broker="memory://", components=[jobs]).running() as app:
        with pytest.raises(UnknownJob, match="there is no job 'other'"):
            await anext(jobs.watch("other"))
        id = await app.publish("q", 1)
        with pytest.raises(TypeError, match=r"the timeout of watch\(\) takes a number of seconds, not str"):
            await anext(jobs.watch(id, timeout="1"))
        changes = jobs.watch(id, timeout=0.02)
        assert (await anext(changes)).state == "waiting"
        with pytest.raises(TimeoutError, match=r"has not ended within 0\.02 s: it is waiting"):
            await anext(changes)


async def test_the_timeout_holds_for_a_job_that_changes():
    @subscriber("q")
    async def work(number: int) -> None:
        await for_ever()

    jobs = Jobs("q")
    async with App(work, broker="memory://", components=[jobs]).running() as app:
        id = await app.publish("q", 1)
        changes = jobs.watch(id, timeout=0)
        await anext(changes)
        await eventually(lambda: JobStore.of(app.connection()).jobs().read([report_key(id)]))
        with pytest.raises(TimeoutError, match="within 0 s: it is running"):
            await anext(changes)
        await jobs.cancel(id)


async def test_a_stop_of_the_app_ends_the_wait(url, no_polls):
    jobs = Jobs("q")
    async with App(broker=url, components=[jobs]).running() as app:
        changes = jobs.watch(await app.publish("q", 1))
        await anext(changes)
        step = asyncio.ensure_future(anext(changes))
        await is_awaited(jobs)
    with pytest.raises(BrokerClosed):
        await asyncio.wait_for(step, PATIENCE)


async def test_a_watcher_outlasts_an_outage(monkeypatch):
    jobs = Jobs("q")
    failures = []

    async def fail(keys):
        failures.append(keys)
        raise BrokerUnavailable("gone")

    async with App(broker="memory://", components=[jobs]).running() as app:
        id = await app.publish("q", 1)
        changes = jobs.watch(id)
        await anext(changes)
        records = jobs._keeper().ledger.records
        with monkeypatch.context() as patch:
            patch.setattr(records, "read", fail)
            step = asyncio.ensure_future(anext(changes))
            await eventually(lambda: len(failures) > 2)
            await records.cancel(id)
        assert (await asyncio.wait_for(step, PATIENCE)).state == "cancelled"


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_many_waiters_share_one_poll_and_nobody_polls_without_them(monkeypatch):
    jobs = Jobs("q")
    reads = []
    async with App(broker="memory://", components=[jobs]).running() as app:
        records = jobs._keeper().ledger.records
        read = records.read
        monkeypatch.setattr(records, "read", lambda keys: reads.append(keys) or read(keys))
        ids = await app.publish_many("q", range(300))
        results = [asyncio.create_task(jobs.result(id, None, timeout=None)) for id in ids]
        await asyncio.sleep(1)
        reads.clear()
        await asyncio.sleep(1)
        assert len(reads) == 4 * 3  # polls, and hundreds of jobs
        for result in results:
            result.cancel()
        await asyncio.wait(results)
        reads.clear()
        await asyncio.sleep(1)
        assert reads == []


async def test_a_caller_that_blocks(url):
    @subscriber("q")
    async def work(number: int, progress: Progress) -> None:
        progress.report("half")
        await for_ever()

    def view(events, id):
        for job in events.jobs.watch(id, timeout=PATIENCE):
            if job.progress == "half":
                events.jobs.cancel(id)
        return job

    async with web_beside(url, work) as (web, jobs):
        id = await web.publish("q", 1)
        await reaches(jobs, id, "running")
        job = await asyncio.to_thread(view, SyncApp(web), id)
        assert (job.state, job.progress) == ("cancelled", "half")
        with pytest.raises(RuntimeError, match=r"async for job in sync_app\.jobs\.awatch"):
            view(SyncApp(web), id)


async def test_async_code_watches_through_a_sync_app(url):
    """As in Django, which has no lifespan. The watch is the first call, so it starts the app."""

    @subscriber("q")
    async def work(number: int, progress: Progress) -> None:
        progress.report("half")
        await for_ever()

    jobs = Jobs("q")
    events = SyncApp(App(work, name="shop", broker=url, components=[jobs]))

    async def follow(id):
        return [job async for job in events.jobs.awatch(id, timeout=PATIENCE)]

    try:
        with pytest.raises(UnknownJob):
            await follow("unknown")
        with pytest.raises(NotRunning, match="awatch"):
            await anext(jobs.watch("unknown"))
        id = await asyncio.to_thread(events.publish, "q", 1)
        async for job in events.jobs.awatch(id, timeout=PATIENCE):
            if job.progress == "half":
                break

        # A browser that leaves takes its waiter along.
        waiting = jobs._keeper(allow_stopped=True).ledger._waiters
        leaving = asyncio.create_task(follow(id))
        await eventually(lambda: waiting._poll_task is not None)
        leaving.cancel()
        await eventually(lambda: not waiting._events)

        staying = asyncio.create_task(follow(id))
        await eventually(lambda: waiting._poll_task is not None)
        await asyncio.to_thread(events.jobs.cancel, id)
        assert [job.state for job in await staying] == ["running", "cancelled"]
    finally:
        await asyncio.to_thread(events.close)


@subscriber("q")
def double(number: int, progress: Progress) -> int:
    progress.report("all")
    return 2 * number


async def test_in_a_test_app():
    jobs = Jobs("q")
    async with TestApp(App(double, components=[jobs])) as tb:
        seen = [job async for job in jobs.watch(await tb.publish("q", 1), timeout=PATIENCE)]
    assert (seen[-1].state, seen[-1].progress) == ("done", "all")


@pytest.mark.parametrize("is_tested_app", [False, True])
def test_handlers_run_while_an_async_view_of_a_blocking_test_watches(is_tested_app):
    @subscriber("q")
    async def work(number: int) -> None: ...

    app = App(work, name="shop", components=[Jobs("q")])
    events = SyncApp(app if is_tested_app else App(name="shop", components=[Jobs("q")]), subscribe=False)

    async def view(id):
        return [job.state async for job in events.jobs.awatch(id, timeout=PATIENCE)]

    with SyncTestApp(app):
        seen = asyncio.run(view(events.publish("q", 1)))
    assert (seen[0], seen[-1]) == ("waiting", "done")


def test_handlers_run_while_a_blocking_test_watches():
    app = App(double, components=[Jobs("q")])
    with SyncTestApp(app) as tb:
        seen = list(SyncApp(app).jobs.watch(tb.publish("q", 1), timeout=PATIENCE))
    assert (seen[0].state, seen[-1].state, seen[-1].progress) == ("waiting", "done", "all")
