"""Counts, inputs and actions in the list of jobs, on each store."""

import time
import tracemalloc
from contextlib import asynccontextmanager
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from streamfw import App, DeadLetter, Retry, subscriber
from streamfw.administration import Administration, Retrying
from streamfw.contracts.store.jobs import Record
from streamfw.jobs import JobStore, ledger
from streamfw.jobs.keys import key_of, report_key
from streamfw.jobs.summary import count_jobs
from streamfw.memory import MemoryBroker
from tests.features.jobs.kit import STORES, Detailed, for_ever, reaches, store_url
from tests.helpers import eventually

from .kit import HOSTILE_TEXT, form_of, letters_of, links_of, text_of, visiting

on_each_store = pytest.mark.parametrize("kind", STORES)
pytestmark = pytest.mark.cases("repetition", kind=["mysql", "postgres"])


@asynccontextmanager
async def workshop(store, broker=None):
    """Its handler does what the payload says, until `app.mended` is filled."""
    jobs, mended = Detailed("parts"), []

    @subscriber("parts", on_error={ValueError: DeadLetter}, workers=4)
    async def make(wish: str) -> None:
        if wish == "running":
            await for_ever()
        if wish == "retrying" and not mended:
            raise Retry(after=3600)
        if wish.startswith("dead") and not mended:
            raise ValueError(wish)

    where = {"broker": store} if broker is None else {"brokers": {"default": broker, "db": store}, "store": "db"}
    async with App(make, name="shop", components=[jobs], drain_timeout=0, **where).running() as app:
        app.jobs, app.mended = jobs, mended
        yield app


async def with_states(app, *states):
    return [(await reaches(app.jobs, await app.publish("parts", one), one)).id for one in states]


async def has_letters(app, count):
    async def are_there():
        return len(await letters_of(app, "parts.dead")) == count

    await eventually(are_there)


async def confirmation(visitor, action, *ids):
    return await visitor.get("/selected", params={"do": action, "id": list(ids)})


@pytest.mark.sampled
@on_each_store
@pytest.mark.parametrize("apart", [False, True], ids=["one broker", "broker and store"])
async def test_a_selection_is_retried_and_cancelled(kind, apart, request):
    async with workshop(store_url(kind, request), MemoryBroker() if apart else None) as app, visiting(app) as visitor:
        done, dead, other, running = await with_states(app, "done", "dead", "dead", "running")
        waiting = await app.publish("parts", "later", delay=3600)
        await app.publish("parts", f"dead{HOSTILE_TEXT}", message_id=HOSTILE_TEXT)
        await has_letters(app, 3)
        odd = key_of(HOSTILE_TEXT)
        page = await visitor.sees("/jobs", "waiting 1 running 1 retrying 0 done 1 dead 3", '"later"', '"dead<script>')
        assert "<script>" not in page.text

        letter = await visitor.get(links_of(await visitor.get("/jobs", params={"id": odd}), "Its dead letter")[0])
        assert all(words in text_of(letter) for words in ('"dead<script>', "raise ValueError(wish)"))

        await visitor.sign_in()
        page = await confirmation(visitor, "retry", dead, odd, done, HOSTILE_TEXT)
        assert all(words in text_of(page) for words in ("Retry 2 jobs?", "it is done", "there is no such job"))
        assert "<script>" not in page.text
        assert "2 jobs retried" in text_of(await visitor.submit(page, "retry-jobs"))
        for id in (dead, odd):
            await reaches(app.jobs, id, "dead")
        await has_letters(app, 3)
        assert "0 jobs retried" in text_of(again := await visitor.submit(page, "retry-jobs"))
        assert text_of(again).count("it was retried meanwhile") == 2
        assert [len((await app.jobs.details(id)).history) for id in (dead, odd, other)] == [2, 2, 1]

        page = await confirmation(visitor, "cancel", running, waiting, dead)
        assert "2 jobs cancelled" in text_of(await visitor.submit(page, "cancel-jobs"))
        await visitor.sees("/jobs", "waiting 0 running 0", "dead 3 dropped 0 cancelled 2")
        assert "No job is selected" in text_of(await confirmation(visitor, "cancel"))
        assert (await confirmation(visitor, "burn", done)).status_code == 400


@on_each_store
async def test_a_database_finds_the_letter_of_a_job_without_listing_others(kind, request, monkeypatch):
    async with workshop(store_url(kind, request)) as app, visiting(app) as visitor:
        *others, last = await with_states(app, "dead", "dead", "dead")
        await has_letters(app, 3)
        listed = await visitor.get("/letters?name=parts.dead")
        job_page = await visitor.get("/jobs", params={"id": last})
        await visitor.sign_in()
        app.mended.append(True)
        with monkeypatch.context() as patch:
            patch.setattr(
                type(await Administration.of(app.connection()).dead_letters("parts.dead")),
                "list",
                AsyncMock(return_value=[]),
            )
            for link in (links_of(job_page, "Its dead letter")[0], links_of(listed, last)[0]):
                assert "raise ValueError(wish)" in text_of(await visitor.get(link))
            changed = await visitor.submit(await confirmation(visitor, "retry", last), "retry-jobs")
        assert "1 job retried" in text_of(changed)
        await reaches(app.jobs, last, "done")
        assert [one.message_id for one in await letters_of(app, "parts.dead")] == others


@pytest.mark.parametrize("with_app", [True, False])
async def test_a_retry_ends_a_pause_and_tells_of_a_missing_letter(with_app, request):
    async with workshop(store_url("sqlite", request)) as app, visiting(app if with_app else app.broker()) as visitor:
        retrying, dead = await with_states(app, "retrying", "dead")
        await has_letters(app, 1)
        await eventually(lambda: Retrying.of(app.connection()).retries(app.build().subscribers[0].subscription, 1))
        await (await Administration.of(app.connection()).dead_letters("parts.dead")).purge()
        app.mended.append(True)
        await visitor.sign_in()
        changed = text_of(await visitor.submit(await confirmation(visitor, "retry", retrying, dead), "retry-jobs"))
        assert "1 job retried" in changed and "its dead letter is not there" in changed
        await reaches(app.jobs, retrying, "done")


@pytest.mark.parametrize(("action", "state"), [("retry", "dead"), ("cancel", "running")])
async def test_the_actions_have_the_guards_of_the_others(action, state):
    async with workshop("memory://") as app, visiting(app) as visitor, visiting(app, signed_in=False) as stranger:
        (id,) = await with_states(app, state)
        path, values = form_of(await confirmation(visitor, action, id), f"{action}-jobs")
        await refuses_unguarded(visitor, stranger, path, values)
        assert (await app.jobs.get(id)).state == state and len((await app.jobs.details(id)).history) == 1


async def refuses_unguarded(visitor, stranger, path, values):
    for data, headers, status in (
        (values, {"cookie": ""}, 403),
        ({**values, "form_key": ""}, {}, 403),
        (values, {"sec-fetch-site": "same-site"}, 403),
        ({**values, "url": "sqlite:///other.db"}, {}, 409),
    ):
        assert (await visitor.post(path, data=data, headers=headers)).status_code == status
    assert (await visitor.get(path, params=values)).status_code == 405
    assert (await stranger.post(path, data=values)).status_code == 403


@on_each_store
async def test_the_states_share_a_budget_of_entries(kind, request, monkeypatch):
    async def add(name, state, count, key=str):
        await records.add([Record(key(f"{name}{n}"), name, state, keep=3600) for n in range(count)])

    async def counted(name=None):
        return {state: str(one) for state, one in (await count_jobs(app.connection(), name)).items() if one.number}

    async with App(broker=store_url(kind, request)).running() as app:
        records = JobStore.of(app.connection()).jobs()
        monkeypatch.setattr(ledger, "REPORT_LEASE", 3600.0)
        await add("a", "done", 450)
        await add("b", "dead", 7)
        await add("c", "waiting", 5)
        await add("c", "running", 2, report_key)
        assert await counted() == {"done": "450", "dead": "7", "waiting": "3", "running": "2"}
        await add("a", "done", 1500)
        assert await counted() == {"done": "400+", "dead": "7", "waiting": "3", "running": "2"}
        assert await counted("b") == {"dead": "7"}
        await add("d", "waiting", 600)
        await add("d", "running", 600, report_key)
        assert await counted("d") == {"running": "100+"}
        monkeypatch.setattr(ledger, "REPORT_LEASE", -1.0)  # as if the process were killed
        assert await counted("c") == {"waiting": "3", "retrying": "2"}


@on_each_store
async def test_a_page_reads_only_the_start_of_an_input(kind, request):
    async with workshop(store_url(kind, request)) as app, visiting(app) as visitor:
        record = Record("long", "parts", "done", keep=3600, history=b"[]", input=b'"' + "я".encode() * 2_500_000 + b'"')
        await JobStore.of(app.connection()).jobs().detailed().add([record])
        for path, words in (("/jobs", f'"{"я" * 79}…'), ("/jobs?id=long", f'"{"я" * 49_999} The input is shortened')):
            assert words in text_of(await visitor.get(path))
            tracemalloc.start()
            try:
                await visitor.get(path)
                assert tracemalloc.get_traced_memory()[1] < 4_000_000
            finally:
                tracemalloc.stop()


@pytest.mark.parametrize("apart", [-36000, 36000])
async def test_no_age_depends_on_the_clock_of_the_dashboard(apart, monkeypatch):
    monkeypatch.setattr("streamfw.dashboard.site.time", SimpleNamespace(time=lambda: time.time() + apart))
    async with workshop("memory://") as app, visiting(app) as visitor:
        (id,) = await with_states(app, "running")
        rows = JobStore.of(app.connection()).jobs()._rows
        await eventually(lambda: report_key(id) in rows)
        monkeypatch.setattr(ledger, "REPORT_LEASE", 36000.0)
        JobStore.of(app.connection()).jobs()._table.epoch += 7200
        for path, words in (("/jobs", "2 h"), (f"/jobs?id={id}", "running for 2 h")):
            assert text_of(await visitor.get(path)).count(words) == (2 if path == "/jobs" else 1)
