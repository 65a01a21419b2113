"""A pause of a schedule counts as missed time."""

import asyncio
import time
from datetime import UTC, datetime

import pytest

from streamfw import App, cron, every
from streamfw.administration.pausing import pause_groups, resume_groups
from streamfw.brokerkit.pauses import pause_of
from streamfw.jobs.schedules import scheduler
from streamfw.testing import TestApp
from tests.features.jobs.kit import store_url
from tests.helpers import eventually


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.cases("slow", rule="cron")
@pytest.mark.parametrize("rule", ["every", "cron"])
@pytest.mark.parametrize(("missed", "made_up"), [("once", 1), ("skip", 0), ("all", 3)])
async def test_a_pause_counts_as_missed_time(missed, made_up, rule):
    runs = []
    minutes = f"{datetime.now(UTC).minute % 10}-59/10"

    @every(minutes=10, missed=missed) if rule == "every" else cron(f"{minutes} * * * *", missed=missed)
    async def clean() -> None:
        runs.append(1)

    app = App(clean)
    async with TestApp(app) as tb:
        await app.pause(clean)
        await tb.advance(35 * 60)
        assert runs == []
        await app.resume(clean)
        await tb.advance(10)
        assert len(runs) == made_up
        await tb.advance(600)
        assert len(runs) == made_up + 1


@pytest.mark.slow
@pytest.mark.cases("postgres", kind=["postgres"])
@pytest.mark.cases("mysql", kind=["mysql"])
@pytest.mark.cases("repetition", kind=["mysql"])
@pytest.mark.parametrize("kind", ["sqlite", "postgres", "mysql"])
async def test_a_pause_in_all_processes_saves_up_no_firings(kind, request):
    due = []

    @every(seconds=1)
    async def clean(at: datetime) -> None:
        due.append(at.timestamp())

    async with App(clean, name="default", broker=store_url(kind, request)).running() as app:
        [one] = app.build().subscribers
        groups = {pause_of(one.subscription, "default", app.broker()): one.subscription}
        await pause_groups(app.connection(), groups)
        paused = time.time()
        await asyncio.sleep(3)
        resumed = time.time()
        await resume_groups(app.connection(), groups)
        await eventually(lambda: due and due[-1] > resumed)
    assert sum(paused < at < resumed for at in due) <= 1


async def test_a_pause_that_begins_during_a_slow_look_gets_no_firing(monkeypatch):
    due = []
    looks = []

    async def is_paused(*_):
        looks.append(time.time())
        if len(looks) > 1:
            return True
        await asyncio.sleep(1)
        return False

    monkeypatch.setattr(scheduler, "is_paused", is_paused)

    @every(seconds=1)
    async def clean(at: datetime) -> None:
        due.append(at.timestamp())

    async with App(clean, broker="memory://").running():
        await eventually(lambda: due)
    assert due[0] <= looks[0]
