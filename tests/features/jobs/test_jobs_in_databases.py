"""Records in the transactions of each database, whose messages are in the same one or on another broker."""

import asyncio
import sqlite3
from contextlib import closing

import psycopg
import pytest

from streamfw import App, Backoff, Batch, SharedCommit, subscriber
from streamfw.integrations.sync import SyncApp
from streamfw.jobs import Finished, Jobs, Progress
from streamfw.message import Outgoing
from streamfw.outbox import Outbox
from streamfw.unit_of_work import after_commit
from tests.features.jobs.kit import SOON, reaches
from tests.helpers import eventually


@pytest.fixture(params=["sqlite", "sqlite beside", "mysql", "postgres", "postgres beside"])
def site(request, tmp_path):
    """The options of an app, and a function that connects to its database."""
    kind, _, beside = request.param.partition(" ")
    if kind == "sqlite":
        url, connect = (
            f"sqlite:///{tmp_path}/q.db?synchronous=normal",
            lambda: sqlite3.connect(tmp_path / "q.db", timeout=60),
        )
    elif kind == "mysql":
        mysql = request.getfixturevalue("mysql")
        url, connect = f"{mysql.url}?poll=0.05", lambda: mysql.connect(autocommit=False)
    else:
        request.getfixturevalue("migrated")
        dsn = request.getfixturevalue("database").dsn
        url, connect = dsn, lambda: psycopg.connect(dsn)
    options = {"brokers": {"default": "memory://", "db": url}, "store": "db"} if beside else {"broker": url}
    return options, lambda: closing(connect())


@pytest.mark.cases("repetition", site=["postgres", "postgres beside"])
async def test_records_commit_with_the_caller(site):
    options, connect = site
    seen = []

    @subscriber("merge")
    async def merge(finished: Finished[None]) -> None:
        seen.append(len(finished.done))

    @subscriber("q")
    async def work(number: int) -> None: ...

    web = SyncApp(App(components=[Jobs("q")], **options))

    def view(commits):
        with connect() as using:
            ids = [web.publish("q", 1, using=using), *web.publish_many("q", [2], using=using)]
            ids += [web.jobs.publish_all("q", parts, then="merge", using=using) for parts in ([], [3, 4])]
            ids += [
                web.publish_unique("q", 5, "u", if_waiting="replace", delay=60, using=using).message_id for _ in "12"
            ]
            first, again = [web.jobs.publish_all("q", [6], then="other", unique_key="k", using=using) for _ in "12"]
            assert first == again
            (using.commit if commits else using.rollback)()
        return ids

    gone, kept = [await asyncio.to_thread(view, commits) for commits in (False, True)]
    jobs = Jobs("q")
    async with App(work, merge, name="default", components=[jobs], **options).running():
        assert [await jobs.get(one) for one in gone] == [None] * 6
        for one, state in zip(kept, [*["done"] * 4, "cancelled", "waiting"], strict=True):
            await reaches(jobs, one, state)
        await eventually(lambda: sorted(seen) == [0, 2])


@pytest.mark.slow
@pytest.mark.cases("repetition", site=["postgres", "postgres beside"])
async def test_records_commit_with_the_handler(site):
    published, merged = [], []

    @subscriber("documents", transactional=True, backoff=SOON)
    async def document(size: int) -> str:
        published.append(await app.publish("single", 0))
        published.append(await jobs.publish_all("shared", range(size), then="merge"))
        published.append(await jobs.publish_all("batched", range(size), then="merge"))
        if len(published) == 3:
            raise ValueError("not yet")
        return published[-1]

    @subscriber("shared", transactional=True, commit=SharedCommit(10), workers=2)
    async def shared(number: int) -> int:
        return number

    @subscriber("batched", transactional=True, batch=Batch(7, wait=0.01), workers=2)
    async def batched(numbers: list[int]) -> None: ...

    @subscriber("merge", transactional=True)
    async def merge(finished: Finished[None]) -> int:
        merged.append(finished.id)
        return len(finished.done)

    jobs = Jobs("documents", "single", "shared", "batched")
    app = App(document, shared, batched, merge, name="default", components=[jobs], **site[0])
    async with app.running():
        assert await jobs.result(await app.publish("documents", 30), str) == published[-1]
        assert [await jobs.result(one, int) for one in published[4:]] == [30, 30]
        assert await jobs.result(f"{published[4]}.29", int) == 29
        assert [await jobs.get(one) for one in published[:3]] == [None] * 3
    assert sorted(merged) == sorted(published[4:])


@pytest.mark.parametrize("site", ["mysql", "postgres"], indirect=True)
async def test_a_cancellation_that_the_handler_has_not_seen_rolls_it_back(site, monkeypatch):
    monkeypatch.setattr("streamfw.jobs.keeper.TICK_SECONDS", 3600.0)
    published, go_on = [], asyncio.Event()

    @subscriber("q", transactional=True)
    async def work(number: int) -> None:
        published.append(await app.publish("effects", number))
        await go_on.wait()

    jobs, asking = Jobs("q", "effects"), Jobs()
    app = App(work, name="default", components=[jobs], **site[0])
    async with app.running(), App(components=[asking], **site[0]).running():
        first = await app.publish("q", 1)
        await eventually(lambda: published)
        assert await asking.cancel(first)
        go_on.set()
        await jobs.result(await app.publish("q", 2), None)
        assert [await jobs.get(one) is None for one in published] == [True, False]


@pytest.mark.cases("repetition", site=["postgres", "postgres beside"])
async def test_delayed_and_unique_jobs(site):
    @subscriber("q")
    async def work(number: int) -> int:
        return number

    jobs = Jobs("q")
    app = App(work, name="default", components=[jobs], **site[0])

    async def unique(number, mode="keep"):
        return (await app.publish_unique("q", number, "u", if_waiting=mode, delay=3600)).message_id

    def in_a_view(number, delay):
        with site[1]() as using:
            placed = SyncApp(app).publish_unique("q", number, "u", delay=delay, using=using)
            using.commit()
        return placed.message_id

    async with app.running():
        removed, moved = [await app.publish("q", number, delay=3600) for number in (1, 2)]
        assert await app.cancel("q", message_id=removed)
        assert await app.reschedule("q", 0, message_id=moved)
        assert ((await jobs.get(removed)).state, await jobs.result(moved, int)) == ("cancelled", 2)

        first = await unique(3)
        assert await unique(4) == first
        rivals = await asyncio.gather(*(unique(number, "replace") for number in range(5)))
        states = {one: (await jobs.get(one)).state for one in (first, *rivals)}
        last = await unique(5)
        assert states == dict.fromkeys(states, "cancelled") | {last: "waiting"}

        assert await jobs.cancel(last)
        after = await unique(6)
        assert after != last, "a cancelled job does not hold its key"
        assert await app.cancel("q", unique_key="u")
        assert (await jobs.get(after)).state == "cancelled"

        held = await unique(7)
        assert await asyncio.to_thread(in_a_view, 8, 3600) == held
        assert await jobs.cancel(held)
        assert await jobs.result(await asyncio.to_thread(in_a_view, 9, 0), int) == 9


@pytest.mark.parametrize("site", ["sqlite", "postgres"], indirect=True)
async def test_a_transactional_member_cancels_its_own_set(site):
    @subscriber("q", transactional=True)
    async def work(number: int, progress: Progress) -> None:
        await jobs.cancel(progress.id.rpartition(".")[0])

    jobs = Jobs("q")
    async with App(work, name="default", components=[jobs], **site[0]).running():
        id = await jobs.publish_all("q", [1], then="merge")
        await reaches(jobs, f"{id}.then", "waiting")
        assert (await jobs.get(id)).members == {"cancelled": 1}


@pytest.mark.parametrize("site", ["sqlite", "mysql"], indirect=True)
async def test_a_cancellation_joins_the_handlers_transaction(site):
    @subscriber("q", transactional=True, attempts=1)
    async def work(id: str) -> None:
        assert await jobs.cancel(id)
        if id == "kept":
            raise ValueError("no paper")

    jobs = Jobs("q", "later")
    async with App(work, name="default", components=[jobs], **site[0]).running() as app:
        for id, own_state, state in [("kept", "dead", "waiting"), ("gone", "done", "cancelled")]:
            await app.publish("later", 1, message_id=id)
            await reaches(jobs, await app.publish("q", id), own_state)
            assert (await jobs.get(id)).state == state


@pytest.mark.parametrize("site", ["sqlite", "mysql", "postgres"], indirect=True)
async def test_a_job_that_committed_in_another_database_is_done(site, tmp_path):
    @subscriber("q", transactional="other")
    async def work(number: int, progress: Progress) -> int:
        await after_commit(lambda: jobs.cancel(progress.id))
        return number

    jobs, brokers = Jobs("q"), {"default": site[0]["broker"], "other": f"sqlite:///{tmp_path}/other.db"}
    async with App(work, name="default", components=[jobs], brokers=brokers).running() as app:
        id = await app.publish("q", 7)
        await reaches(jobs, id, "done")
        assert await jobs.result(id, int) == 7


@pytest.mark.parametrize("site", ["sqlite beside", "postgres beside"], indirect=True)
async def test_a_cancelled_retry_keeps_the_facts_of_its_last_attempt(site):
    @subscriber("q", backoff=Backoff(first=3600, max=3600))
    async def work(number: int, progress: Progress) -> None:
        progress.report("half")
        if number:
            raise ValueError("no paper")

    jobs = Jobs("q")
    for options in (site[0], {"broker": "memory://"}):
        async with App(work, components=[jobs], **options).running() as app:
            failed = await reaches(jobs, await app.publish("q", 1), "retrying")
            await jobs.cancel(failed.id)
            # As from a program without `Jobs`, instead of waiting for the retry.
            await app.forward([Outgoing(name="q", body=b"1", message_id=failed.id)])
            await jobs.result(await app.publish("q", 0), None)
            job = await jobs.get(failed.id)
            assert (job.state, job.error, job.progress) == ("cancelled", failed.error, "half")
            assert job.started == failed.started


async def test_a_job_is_replaced_beside_an_outbox_without_a_store():
    jobs, brokers = Jobs("q", store="db"), {"default": "memory://", "db": "memory://"}
    app = App(brokers=brokers, outbox=Outbox(store="db"), components=[jobs])
    async with app.running():
        placed = [await app.publish_unique("q", 1, "u", if_waiting="replace", delay=600) for _ in range(2)]
        assert [(await jobs.get(one.message_id)).state for one in placed] == ["cancelled", "waiting"]
