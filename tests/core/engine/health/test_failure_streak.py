"""Which failures show that every message fails in this process, and how such a process is listed."""

import asyncio
import os
from contextlib import asynccontextmanager

import pytest

from streamfw import App, Backoff, Batch, Drop, Retry
from streamfw.administration.stored_reports import merge_reports
from streamfw.cli import status
from streamfw.dashboard.problems import problems_of
from streamfw.dashboard.process_watcher import ProcessWatcher, ThisProcess
from streamfw.engine.health import failure_streak
from streamfw.observe.metrics import collect
from tests.helpers import eventually, pumps_of

WORDS = "every message fails in this process"


@pytest.fixture(autouse=True)
def at_once(monkeypatch):
    monkeypatch.setattr(failure_streak, "MIN_SECONDS", 0.0)


@asynccontextmanager
async def shop(**options):
    """Yield a running app whose handler fails for negative numbers."""
    app = App(name="shop", brokers={"default": "memory://"})

    async def ship(number: int):
        if number < 0:
            raise ConnectionError("no route")
        return {1000: Drop(), 1001: Retry(600), 1002: Retry(600, counted=False)}.get(number)

    async def ship_all(numbers: list[int]) -> None:
        raise ConnectionError("no route")

    options = {"backoff": Backoff(first=600, max=600), **options}
    app.subscriber("orders", **options)(ship_all if "batch" in options else ship)
    async with app.running():
        yield app


def ended(app):
    counters = pumps_of(app)[0].counters
    return counters.acked + counters.retried + counters.dead + counters.dropped


async def send(app, *numbers, key=None):
    for number in numbers:
        before = ended(app)
        await app.publish("orders", number, key=key)
        await eventually(lambda before=before: ended(app) > before)
    await asyncio.sleep(0.01)  # runs after the timer of the report


def state(app):
    (diagnosis,) = app.health().states.values()
    return diagnosis


@pytest.mark.parametrize(
    ("options", "name"),
    [({}, "retrying"), ({"attempts": 1}, "blocked"), ({"attempts": 1, "dead_letter": None}, "blocked")],
)
async def test_five_failures_are_reported_once_until_a_success(options, name, caplog):
    async with shop(**options) as app:
        await send(app, *[-1] * 4)
        assert not state(app).fails_all
        await send(app, -1, -1)
        assert (state(app).state, app.health().ok) == (name, True)
        assert f"{WORDS}: 6 failures and no success" in state(app).reason
        assert [one.value for one in collect(app.snapshot()) if one.name == "streamfw_subscriber_failing"] == [1]
        assert caplog.text.count(f"ConnectionError: no route; {WORDS}") == 1
        await send(app, 1)
        assert not state(app).fails_all


@pytest.mark.parametrize(
    ("numbers", "key", "reported"),
    [
        ([-1] * 9, "one", False),
        ([-1, -1, -1, 1, -1, -1, -1], None, False),
        ([-1, -1, -1, 1000, -1, -1, -1], None, False),
        ([1002] * 6, None, False),
        ([1001] * 5, None, True),
    ],
    ids=["one key", "a success", "a drop", "deferred", "retries by the handler"],
)
async def test_what_counts(numbers, key, reported):
    async with shop() as app:
        await send(app, *numbers, key=key)
        assert state(app).fails_all is reported


async def test_bad_messages_that_keep_coming_back_do_not_count_after_a_success():
    async with shop(backoff=Backoff(first=0.01, max=0.01)) as app:
        await send(app, *[-1] * 6)
        await eventually(lambda: state(app).fails_all)
        await app.publish("orders", 1)
        counters = pumps_of(app)[0].counters
        await eventually(lambda: counters.acked)
        retried = counters.retried
        await eventually(lambda: counters.retried > retried + 30)
        assert not state(app).fails_all


async def test_one_failed_batch_is_one_failure():
    async with shop(batch=Batch(10, wait=600)) as app:
        await app.publish_many("orders", range(10))
        await eventually(lambda: ended(app) == 10)
        await asyncio.sleep(0.01)
        assert not state(app).fails_all


async def test_a_short_streak_is_not_reported(monkeypatch):
    monkeypatch.setattr(failure_streak, "MIN_SECONDS", 600.0)
    async with shop() as app:
        await send(app, *[-1] * 6)
        assert not state(app).fails_all


async def test_each_process_that_fails_every_message_is_listed(capsys):
    async with shop() as ill, shop() as well:
        await send(well, 1)
        await send(ill, *[-1] * 5)
        await eventually(lambda: state(ill).fails_all)
        reports = {"a:1": await ThisProcess(ill).reports(), "b:1": await ThisProcess(well).reports()}

    processes = ProcessWatcher([], 1.0)
    processes.reports = reports
    (problem,) = problems_of([], processes, 60, 0)
    assert problem.title.endswith(f"fails every message in process {os.getpid()} (a:1)")
    assert WORDS in problem.reason and not problem.grave

    status._show_unhealthy_processes(merge_reports(reports, ()), [])
    assert capsys.readouterr().out == f"{problem.title}. {problem.reason}\n"
