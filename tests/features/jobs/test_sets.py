"""Fan-in, in memory and on SQLite. Tests name the reports of peers that they repeat."""

import asyncio
import sys
from datetime import timedelta
from typing import Annotated

import pydantic
import pytest

from streamfw import App, subscriber
from streamfw.administration import Administration
from streamfw.codec import MsgpackCodec
from streamfw.contracts.store.jobs import JobStore, Records
from streamfw.errors import Rejected, Unsupported
from streamfw.jobs import Finished, Jobs, Ledger
from streamfw.memory.jobs import MemoryRecords
from streamfw.testing import TestApp
from tests.helpers import eventually

from .kit import for_ever, reaches


class Document(pydantic.BaseModel):
    title: str


def pipeline(**options):
    merged = []

    @subscriber("pages", workers=4, attempts=1)
    async def page(number: int) -> int:
        if number < 0:
            await for_ever()
        return 1 // number

    @subscriber("merge")
    async def merge(finished: Finished[Document]) -> str:
        merged.append(finished)
        return finished.value.title

    jobs = Jobs("pages")
    return App(page, merge, components=[jobs], **{"name": "default", **options}), jobs, merged


DOCUMENT = Document(title="tea")


@pytest.mark.parametrize("options", [{}, {"store": "db"}, {"codec": MsgpackCodec()}], ids=["plain", "store", "codec"])
async def test_a_dead_member_does_not_hang_its_set_and_a_requeue_sends_no_second_message(options):
    """Bogdanp/dramatiq#868; celery/celery#2219, #9674."""
    app, jobs, merged = pipeline(**options)
    async with TestApp(app, raise_errors=False) as tb:
        parts = await jobs.publish_all("pages", [1, 0, 1], then="merge", value=DOCUMENT)
        await tb.settle()
        assert merged == [Finished(DOCUMENT, [f"{parts}.0", f"{parts}.2"], [f"{parts}.1"], parts)]
        assert await (await Administration.of(app.connection()).dead_letters("pages.dead")).requeue() == 1
        await app.forward([tb.published("merge")[0].message])  # as a relay may do
        await tb.settle()
        assert (len(merged), await jobs.result(parts, str)) == (1, "tea")


async def test_an_empty_set_fires_at_once_and_a_key_makes_one_set():
    app, jobs, merged = pipeline()
    async with TestApp(app) as tb:
        for parts in ([], [1, 1]):
            first, again = [
                await jobs.publish_all("pages", parts, then="merge", value=DOCUMENT, unique_key=str(parts))
                for _ in "12"
            ]
            await tb.settle()
            assert first == again == merged[-1].id
        assert ([len(one.done) for one in merged], len(tb.published("pages"))) == ([0, 2], 2)


@pytest.mark.parametrize("by_tool", [False, True])
async def test_a_set_is_cancelled_as_a_whole(by_tool):
    app, jobs, merged = pipeline()
    async with TestApp(app) as tb:
        parts = await jobs.publish_all("pages", [1, *[-1] * 9], then="merge", value=DOCUMENT)
        assert (await reaches(jobs, parts, "running")).members == {"done": 1, "waiting": 9}
        assert await (Ledger.of(app.connection()) if by_tool else jobs).cancel(parts)
        await tb.settle()
        assert [(one.cancelled, len(one.done), len(one.failed)) for one in merged] == [(True, 1, 9)]
        assert ((await jobs.get(parts)).state, await jobs.cancel(parts)) == ("cancelled", False)


async def test_a_sweep_finds_a_set_that_nobody_has_closed():
    app, jobs, merged = pipeline()
    async with TestApp(app) as tb:
        parts = await jobs.publish_all("pages", [1], then="merge", value=DOCUMENT, delay=86400)
        await Ledger.of(app.connection()).cancel(f"{parts}.0")
        await tb.advance(5)
        await eventually(lambda: merged)


async def test_a_store_of_the_earlier_contract_closes_its_sets(monkeypatch):
    for member in ("seals", "seal", "release"):
        monkeypatch.setattr(MemoryRecords, member, getattr(Records, member))
    app, jobs, _ = pipeline()
    async with TestApp(app):
        for parts in ([], [1]):
            assert await jobs.result(await jobs.publish_all("pages", parts, then="merge", value=DOCUMENT), str) == "tea"


async def test_a_final_subscriber_that_keeps_no_records_is_refused():
    @subscriber("merge")
    async def merge(body: bytes) -> None: ...

    jobs = Jobs("pages")
    async with TestApp(App(merge, components=[jobs])) as tb:
        with pytest.raises(ValueError, match="keeps no records, so the set would never end"):
            await jobs.publish_all("pages", [1], then="merge")
        assert not tb.published("pages")


async def test_a_final_message_without_records_holds_its_set_for_a_limited_time(monkeypatch):
    jobs = Jobs("pages", keep=timedelta(microseconds=1))
    async with TestApp(App(components=[jobs])) as tb:
        ids = [await jobs.publish_all("pages", [], then="merge") for _ in "12"]
        await tb.advance(10)
        assert (await jobs.get(ids[0])).state == "waiting"
        monkeypatch.setattr("streamfw.jobs.set_retention.OPEN_JOB_EXTRA_KEEP", 0.0)
        for _ in ("released", "removed"):
            await tb.advance(10)
        assert await jobs.get(ids[0]) is None


@pytest.mark.parametrize("store", ["default", "db"])
async def test_a_publisher_that_ends_halfway_leaves_nothing(tmp_path, store):
    """celery/celery#1700."""

    async def dying(message, call_next):
        if message.body == b"3":
            raise asyncio.CancelledError
        await call_next(message)

    brokers = {"default": "memory://", store: f"sqlite:///{tmp_path}/q.db"}
    jobs = Jobs("pages")
    app = App(brokers=brokers, store=store, components=[jobs], publish_middleware=[dying])
    async with app.running():
        with pytest.raises(asyncio.CancelledError):
            await jobs.publish_all("pages", range(5), then="merge")
        for table in ("job", "message"):
            assert not await app.connection(store).database.rows(f"select 1 from streamfw_{table}")


@pytest.mark.long
async def test_a_member_that_kills_its_process_ends(tmp_path):
    """celery/celery#2911."""
    url, jobs = f"sqlite:///{tmp_path}/q.db?lease=1", Jobs("killers")
    async with App(broker=url, components=[jobs]).running():
        parts = await jobs.publish_all("killers", [0, 1], then="merge")
        while not await jobs.get(f"{parts}.then"):
            process = await asyncio.create_subprocess_exec(sys.executable, "-m", "tests.features.jobs.service", url)

            async def over(process=process):
                return process.returncode is not None or await jobs.get(f"{parts}.then")

            try:
                await eventually(over)
            finally:
                if process.returncode is None:
                    process.kill()
                await process.wait()
        assert (await jobs.get(parts)).members == {"done": 1, "dead": 1}
        assert "its process died" in (await jobs.get(f"{parts}.1")).error


@pytest.mark.slow
async def test_a_member_of_a_large_set_costs_no_more(tmp_path):
    """SQLite counts the steps of its virtual machine."""
    jobs, costs = Jobs("pages"), []
    app = App(broker=f"sqlite:///{tmp_path}/q.db?synchronous=normal", components=[jobs])
    async with app.running():
        database, records = app.connection().database, JobStore.of(app.connection()).jobs()
        for size in (100, 10_000):
            parts = await jobs.publish_all("pages", range(size), then="merge")
            await database.write(
                lambda session: session.run("update streamfw_job set state = 'done' where attempt = 0")
            )
            await database.write(
                lambda session, last=f"{parts}.{size - 1}": session.run(
                    "update streamfw_job set state = 'waiting' where id = ?", [last.encode()]
                )
            )
            steps = []

            async def count(session, steps=steps):
                session._connection.set_progress_handler(lambda: steps.append(1), 1)

            await database.read(count)
            assert not await records.complete([parts])
            costs.append(len(steps))
    assert costs[1] <= costs[0]


async def test_mistakes():
    jobs = Jobs("pages", store="db")
    async with App(brokers={"default": "memory://", "db": "memory://"}, components=[jobs]).running():
        for kind, error, name, options in [
            (ValueError, "add the queue", "other", {}),
            (ValueError, "then=''", "pages", {"then": ""}),
            (ValueError, "unique_key= instead", "pages", {"message_id": "x"}),
            (Unsupported, "a store supplies that", "pages", {}),
            (Rejected, "value= cannot be encoded", "pages", {"broker": "db", "value": object()}),
            (TypeError, "no option 'dely'", "pages", {"broker": "db", "dely": 1}),
        ]:
            with pytest.raises(kind, match=error):
                await jobs.publish_all(name, [1], **{"then": "merge", **options})


@pytest.mark.parametrize("url", ["memory://", "sqlite:///{}/q.db?synchronous=normal"])
async def test_a_key_that_is_free_again_meets_no_old_record(url, tmp_path):
    """The record of a cancelled member outlasts its set."""
    app, jobs, merged = pipeline(broker=url.format(tmp_path))
    async with app.running():
        records = JobStore.of(app.connection()).jobs()
        old = await jobs.publish_all("pages", [1], then="merge", value=DOCUMENT, unique_key="tea", delay=3600)
        assert (await jobs.get(old)).members == {"waiting": 1}
        await records.cancel(f"{old}.0")
        await records.close(old, -1.0, 3600.0)
        await records.prune(100)
        new = await jobs.publish_all("pages", [1], then="merge", value=DOCUMENT, unique_key="tea")
        await jobs.result(new, str)
        assert (new != old, merged[-1].done) == (True, [f"{new}.0"])


async def test_concurrent_calls_with_one_key_make_one_set():
    async def slow(message, call_next):
        await asyncio.sleep(0)
        await call_next(message)

    app, jobs, merged = pipeline(publish_middleware=[slow])
    async with TestApp(app) as tb:
        calls = [jobs.publish_all("pages", [1], then="merge", value=DOCUMENT, unique_key="tea") for _ in "12"]
        assert len(set(await asyncio.gather(*calls))) == 1
        await tb.settle()
        assert len(merged) == 1


@pytest.mark.parametrize("first", ["memory://", None], ids=["both relay", "one is the store"])
async def test_apps_with_different_brokers_keep_their_sets_and_keys(tmp_path, first):
    store = f"sqlite:///{tmp_path}/q.db?synchronous=normal"
    (shop, of_shop, in_shop), (mail, of_mail, in_mail) = (
        pipeline(name=name, brokers={"default": url or store, "db": store}, store="db")
        for name, url in (("shop", first), ("mail", "memory://"))
    )
    options = {"then": "merge", "value": DOCUMENT, "unique_key": "7", "delay": 3600}
    async with shop.running():
        theirs = await of_shop.publish_all("pages", [1], **options)
    async with mail.running():
        ours = await of_mail.publish_all("pages", [1], **options)
        for parts in (theirs, ours):
            assert await of_mail.cancel(parts)
        await of_mail.result(f"{ours}.then", str)
    async with shop.running():
        await reaches(of_shop, f"{theirs}.then", "done")
    assert ([one.id for one in in_shop], [one.id for one in in_mail]) == ([theirs], [ours])


class Merged(Finished[str]): ...


@pytest.mark.parametrize("kind", [Annotated[Finished[str], "parts"], Finished[str] | None, Merged], ids=str)
async def test_the_final_message_has_a_record_in_one_group(kind):
    def merging(group):
        async def merge(finished: kind) -> str:
            return group

        merge.__name__ = group
        return subscriber("merge", group=group)(merge)

    with pytest.raises(ExceptionGroup, match="choose one with"):
        App(merging("audit"), merging("shop"), broker="memory://", components=[Jobs("pages")]).build()
    jobs = Jobs("pages", group="shop")
    async with TestApp(App(merging("audit"), merging("shop"), components=[jobs], codec=MsgpackCodec())):
        assert await jobs.result(await jobs.publish_all("pages", [], then="merge", value="tea"), str) == "shop"
