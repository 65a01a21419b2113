"""What the id of a job, a set or a firing means, and for how long, on each store."""

import asyncio
from datetime import timedelta
from types import SimpleNamespace

import pytest

from streamfw import App, Backoff, DeadLetter, Drop, Message, subscriber
from streamfw.administration import Administration
from streamfw.contracts.store.jobs import Record
from streamfw.jobs import Finished, JobFailed, Jobs, JobStore, Progress
from streamfw.jobs.schedules import every
from streamfw.jobs.set_retention import release_purged
from streamfw.message import ORIGIN_GROUP
from tests.features.jobs.kit import SOON, STORES, for_ever, reaches, store_url
from tests.helpers import eventually

LATE = Backoff(first=3600, max=3600)


@pytest.fixture(params=STORES)
def url(request, monkeypatch):
    monkeypatch.setattr("streamfw.jobs.keeper.TICK_SECONDS", 0.02)
    monkeypatch.setattr("streamfw.jobs.keeper._SWEEP_INTERVAL", 0.02)
    return store_url(request.param, request)


async def pruned(app, keep):
    """Wait until records that have ended before this call are over their time, and were removed if they may be."""
    records = JobStore.of(app.connection()).jobs()
    for key in ("first", "second"):
        await records.add([Record(key, "clock", "done", keep=keep.total_seconds())])
        await eventually(lambda key=key: gone(records, key))


async def gone(records, *keys):
    return not await records.read(keys)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.cases("repetition", url="postgres")
@pytest.mark.parametrize("failure", ["retrying", "dead", "expired"])
async def test_the_records_of_a_set_last_as_long_as_its_final_message(url, failure):
    keep, mended, sums = timedelta(seconds=0.05), asyncio.Event(), []

    @subscriber("pages")
    async def page(number: int) -> int:
        return number

    def merging(max_age):
        @subscriber("merge", attempts=None, backoff=SOON, expired=DeadLetter, max_age=max_age)
        async def merge(finished: Finished[None]):
            if not mended.is_set():
                raise DeadLetter("no way") if failure == "dead" else ValueError("not yet")
            sums.append(sum([await jobs.result(one, int) for one in finished.done]))

        return App(page, merge, name="default", broker=broker, components=[jobs])

    jobs, broker = Jobs("pages", keep=keep), App(broker=url).broker()
    async with merging(1e-6 if failure == "expired" else 3600).running() as app:
        sets = [await jobs.publish_all("pages", parts, then="merge", unique_key=str(parts)) for parts in ([], [1, 2])]
        for id in sets:
            await reaches(jobs, f"{id}.then", failure)
        await pruned(app, keep)
        assert [await jobs.result(f"{sets[1]}.{place}", int) for place in (0, 1)] == [1, 2]
        assert [(await jobs.get(id)).state in (failure, "running") for id in sets] == [True, True]
        assert await jobs.publish_all("pages", [1, 2], then="merge", unique_key="[1, 2]") == sets[1]
    mended.set()
    async with merging(3600).running() as app:
        if failure != "retrying":
            assert await (await Administration.of(app.connection()).dead_letters("merge.dead")).requeue() == 2
        await eventually(lambda: sorted(sums) == [0, 3])
        keys = [id + end for id in sets for end in ("", ".0", ".1", ".then")]
        await eventually(lambda: gone(JobStore.of(app.connection()).jobs(), *keys))
        assert await jobs.publish_all("pages", [1, 2], then="merge", unique_key="[1, 2]") != sets[1]


async def test_a_set_whose_final_message_will_not_come_back_is_removed(url):
    keep = timedelta(seconds=0.05)

    @subscriber("pages")
    async def page(number: int) -> None:
        await for_ever()

    @subscriber("merge")
    async def merge(finished: Finished[None]) -> DeadLetter:
        return DeadLetter("no way")

    jobs = Jobs("pages", keep=keep)
    async with App(page, merge, name="default", broker=url, components=[jobs]).running() as app:
        connection, id = app.connection(), await jobs.publish_all("pages", [1, 2], then="merge")
        assert await jobs.cancel(id)
        letters = await Administration.of(connection).dead_letters("merge.dead")
        (letter,) = await eventually(letters.list)
        of_another_group = SimpleNamespace(message_id=letter.message_id, headers={ORIGIN_GROUP: "other"})
        await release_purged(connection, [of_another_group])
        await pruned(app, keep)
        assert (await jobs.get(id)).members == {"cancelled": 2}
        await release_purged(connection, [letter])
        await eventually(lambda: gone(JobStore.of(connection).jobs(), id, f"{id}.0", f"{id}.1", f"{id}.then"))


@pytest.mark.long
@pytest.mark.cases("repetition", url="postgres")
async def test_the_id_of_a_set_has_one_meaning(url):
    may_end, finals = asyncio.Event(), {}

    @subscriber("pages", workers=2)
    async def page(waits: bool) -> None:
        if waits:
            await may_end.wait()

    @subscriber("merge", backoff=LATE, workers=4)
    async def merge(finished: Finished[str], message: Message, progress: Progress):
        finals[finished.id] = finished.cancelled, message.headers.raw("tenant")
        progress.report("merging")
        if finished.value == "running":
            await for_ever()
        if finished.value == "retrying":
            raise ValueError("no paper")
        return {"dead": DeadLetter("no way"), "dropped": Drop(), "done": 7}[finished.value]

    async def publish(wish, *members, **options):
        return await worker_jobs.publish_all(
            "pages", members, then="merge", value=wish, headers={"tenant": b"\xc3\xa4"}, **options
        )

    async def ends_as(id, state):
        job = await reaches(jobs, id, state)
        assert (await jobs.cancel(id), job.ended is not None) == (False, True)
        with pytest.raises(JobFailed) as failed:
            await jobs.result(id, int)
        assert (failed.value.job.id, failed.value.job.state) == (id, state)
        return job

    worker_jobs, jobs, broker = Jobs("pages"), Jobs("pages"), App(broker=url).broker()
    worker = App(page, merge, name="default", broker=broker, components=[worker_jobs], drain_timeout=0)
    async with worker.running(), App(broker=broker, components=[jobs]).running():
        assert (await jobs.get(await publish("done", False, delay=3600))).state == "waiting"

        id = await publish("running", True)
        for asked in (worker_jobs, jobs):
            await reaches(asked, f"{id}.0", "running")
            assert (await asked.get(id)).state == "running"
        assert await jobs.cancel(id)
        await reaches(jobs, f"{id}.then", "running")
        await ends_as(id, "cancelled")
        assert finals[id] == (True, "ä".encode())
        assert (await jobs.get(f"{id}.then")).state == "running", "a second click does not stop the cleaning up"

        for members in ([], [False]):
            id = await publish("running", *members)
            await reaches(jobs, f"{id}.then", "running")
            job = await jobs.get(id)
            assert (job.state, job.progress, job.ended) == ("running", "merging", None)
            assert finals[id] == (False, "ä".encode())
            assert await jobs.cancel(id)
            await ends_as(id, "cancelled")
            assert (await jobs.get(f"{id}.then")).state == "cancelled"

        id = await publish("retrying", False)
        assert "no paper" in (await reaches(jobs, id, "retrying")).error
        with pytest.raises(TimeoutError, match=f"'{id}' has not ended .* retrying.*no paper"):
            await jobs.result(id, int, timeout=0)
        assert await jobs.cancel(id)

        assert "no way" in (await ends_as(await publish("dead", False), "dead")).error
        await ends_as(await publish("dropped", False), "dropped")
        id = await publish("done", False)
        assert (await jobs.result(id, int), (await jobs.get(id)).state, await jobs.cancel(id)) == (7, "done", False)


async def test_a_timeout_shows_the_last_error(url):
    @subscriber("q", backoff=LATE)
    async def work(number: int) -> None:
        raise ValueError("no paper")

    jobs = Jobs("q")
    async with App(work, name="default", broker=url, components=[jobs]).running() as app:
        id, parts = await app.publish("q", 1), await jobs.publish_all("q", [2], then="merge")
        for asked, failing in ((id, id), (parts, f"{parts}.0")):
            await reaches(jobs, failing, "retrying")
            with pytest.raises(TimeoutError, match=f"{failing}.*ValueError: no paper"):
                await jobs.result(asked, None, timeout=0)


@pytest.mark.sampled
@pytest.mark.parametrize("names", [["schedule.shop.report"], ["other"]], ids=["listed", "not listed"])
async def test_a_firing_by_hand_is_a_job(url, names):
    @every(days=1)
    async def report() -> int:
        return 7

    jobs, broker = Jobs(*names), App(broker=url).broker()
    app = App(report, name="shop", broker=broker, components=[jobs])
    early = await app.fire(report)
    async with App(broker=broker, components=[jobs]).running():
        assert (await jobs.get(early)).state == "waiting"
    async with app.running():
        assert [await jobs.result(id, int) for id in (await app.fire(report), early)] == [7, 7]


async def test_a_cancelled_handler_has_time_to_clean_up(url, monkeypatch, caplog):
    monkeypatch.setattr("streamfw.jobs.keeper._RECANCEL_INTERVAL", 0.0)
    monkeypatch.setattr("streamfw.jobs.keeper._CLEANUP_SECONDS", 3600.0)
    keep, clean, steps = timedelta(seconds=0.01), asyncio.Event(), []

    @subscriber("q")
    async def work(number: int) -> None:
        try:
            await for_ever()
        finally:
            try:
                await clean.wait()
                steps.append("clean")
            except asyncio.CancelledError:
                steps.append("cut")
                raise

    jobs = Jobs("q")
    async with App(work, name="default", broker=url, components=[jobs]).running() as app:
        assert await jobs.cancel((await reaches(jobs, await app.publish("q", 1), "running")).id)
        await pruned(app, keep)  # several ticks
        clean.set()
        await eventually(lambda: steps)
        assert (steps, caplog.messages) == (["clean"], [])

        clean.clear()
        monkeypatch.setattr("streamfw.jobs.keeper._CLEANUP_SECONDS", 0.0)
        id = await app.publish("q", 2)
        assert await jobs.cancel((await reaches(jobs, id, "running")).id)
        await eventually(lambda: steps == ["clean", "cut"])
        assert [id in text and "is cancelled again" in text for text in caplog.messages] == [True]
