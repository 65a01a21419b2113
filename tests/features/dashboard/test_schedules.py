"""The page of schedules."""

import asyncio
import re

import pytest

from streamfw import App, every
from streamfw.contracts.store.schedules import ScheduleStore
from streamfw.jobs import Jobs
from streamfw.jobs.schedules.last_run import last_run
from tests.features.jobs.kit import STORES, store_url
from tests.helpers import eventually

from .kit import form_of, links_of, text_of, visiting
from .test_job_selection import refuses_unguarded


def next_run(page):
    return re.search(r"[\d-]+ [\d:]+(?= in )", text_of(page))[0]


@pytest.mark.sampled
@pytest.mark.cases("repetition", kind=["mysql", "postgres"])
@pytest.mark.parametrize("kind", STORES)
@pytest.mark.parametrize("with_jobs", [False, True])
async def test_a_schedule_is_run_now(kind, with_jobs, request):
    runs, may_end = [], asyncio.Event()

    @every(days=1, overlap="skip", attempts=1)
    async def remind() -> None:
        runs.append(1)
        await may_end.wait()
        raise ValueError("no ink")

    app = App(remind, name="shop", broker=store_url(kind, request), components=[Jobs()] * with_jobs, drain_timeout=0)
    async with app.running(), visiting(app) as visitor, visiting(app, signed_in=False) as stranger:
        assert links_of(await visitor.get("/"), "Schedules") == ["/schedules"]
        before = await visitor.sees("/schedules", "every 1 d", "none recorded")
        await visitor.sign_in()
        confirmation = await visitor.get(links_of(before, "Run now")[0])
        await refuses_unguarded(visitor, stranger, *form_of(confirmation, "fire"))
        assert "none recorded" in text_of(await visitor.get("/schedules"))
        fired = await visitor.submit(confirmation, "fire")
        assert (fired.status_code, fired.url.path) == (200, "/jobs" if with_jobs else "/schedules")
        await eventually(lambda: runs)
        assert "an earlier run is unfinished" in text_of(await visitor.submit(confirmation, "fire"))
        may_end.set()
        after = await visitor.sees("/schedules", " ago", "1 dead letter")
        assert "none recorded" not in text_of(after) and next_run(after) == next_run(before) and runs == [1]
        if with_jobs:
            await visitor.sees("/schedules", "ValueError: no ink")
            job = await visitor.sees(str(fired.url), "Its dead letter")
            assert "no ink" in text_of(await visitor.get(links_of(job, "Its dead letter")[0]))
        assert (await visitor.get("/run?name=other")).status_code == 404


@pytest.mark.slow
async def test_a_regular_firing_is_a_run_and_a_skipped_one_is_none():
    @every(seconds=1, overlap="skip")
    async def slow() -> None:
        await asyncio.Event().wait()

    async with App(slow, name="shop", broker="memory://", drain_timeout=0).running() as app:
        store, name = ScheduleStore.of(app.connection()), "schedule.shop.slow"
        first = await eventually(lambda: last_run(store, name))
        due = await store.fired(name, 0.0)

        async def has_skipped():
            return await store.fired(name, 0.0) > due

        await eventually(has_skipped)
        assert await last_run(store, name) == first


async def test_a_letter_is_shown_after_on_dead_letter():
    async def alert() -> None: ...

    @every(days=1, attempts=1, on_dead_letter=alert)
    async def remind() -> None:
        raise ValueError("no ink")

    async with App(remind, name="shop", broker="memory://").running() as app, visiting(app) as visitor:
        await app.fire("remind")
        await visitor.sees("/schedules", "1 dead letter")
