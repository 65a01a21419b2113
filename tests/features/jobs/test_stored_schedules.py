"""Schedules over restarts, replicas, releases and changes of the clocks."""

import asyncio
import time
from datetime import datetime

import pytest

from streamfw import App, Backoff, Message, Retry, cron, every, subscriber
from streamfw.administration import Administration
from streamfw.component import Component
from streamfw.contracts.store.schedules import ScheduleStore
from streamfw.jobs.schedules import Cron
from streamfw.jobs.schedules.scheduler import Scheduler
from streamfw.memory.broker import MemoryBroker
from streamfw_postgres import PostgresBroker
from tests.features.jobs.kit import STORES, store_url
from tests.helpers import blocks_a_session, eventually

pytestmark = pytest.mark.usefixtures("migrated")

DAY = 86400


def at(text):
    return datetime.fromisoformat(text).timestamp()


@pytest.fixture(params=["memory", "postgres"])
def broker(request, database):
    return MemoryBroker() if request.param == "memory" else PostgresBroker(database.dsn, auto_migrate=True, poll=0.05)


@pytest.fixture(params=STORES)
def each_store(request):
    return MemoryBroker() if request.param == "memory" else store_url(request.param, request)


@pytest.fixture
def clock(monkeypatch):
    """The time of day, in a list. It moves only when the test moves it."""
    now = [at("2026-06-01T12:00Z")]
    monkeypatch.setattr(Scheduler, "now", lambda self: now[0])
    monkeypatch.setattr("streamfw.jobs.schedules.scheduler._CLOCK_CHECK_SECONDS", 0.02)
    return now


async def fired(app, moment):
    async def reached():
        return (
            await ScheduleStore.of(app.connection()).fired(app.snapshot().subscribers[0].subscription.name, 0) == moment
        )

    await eventually(reached)


async def unfinished(app):
    """Return how many firings are due or running, and how many are delayed."""
    queues = await Administration.of(app.connection()).queues()
    return sum(queue.waiting + queue.in_work for queue in queues), sum(queue.delayed for queue in queues)


def daily(seen, expression, **options):
    @cron(expression, **options)
    async def report(at: datetime):
        seen.append(at.isoformat())

    return report


@pytest.mark.postgres
async def test_a_schedule_that_another_replica_is_creating(database):
    sql = await database.connect()
    async with PostgresBroker(database.dsn, auto_migrate=True).connect() as connection:
        await ScheduleStore.of(connection).fired("other", 0)
        async with sql.transaction():
            await sql.execute("insert into streamfw.schedule (name, fired) values ('new', 5)")
            asking = asyncio.create_task(ScheduleStore.of(connection).fired("new", time.time()))
            await eventually(lambda: blocks_a_session(sql))
        assert await asking == 5
    await sql.close()


@pytest.mark.postgres
async def test_five_missed_days_in_local_time(broker, clock):
    seen = []
    report = daily(seen, "0 0 * * *", tz="Europe/Berlin", missed="all")
    async with App(report, broker=broker, name="default").running():
        pass
    clock[0] += 5 * DAY
    async with App(report, broker=broker, name="default").running():
        await eventually(lambda: seen == [f"2026-06-0{day}T00:00:00+02:00" for day in range(2, 7)])


@pytest.mark.postgres
async def test_a_changed_expression_counts_from_now(broker, clock, caplog):
    caplog.set_level("INFO", "streamfw")
    seen = []
    async with App(daily(seen, "0 3 * * *"), broker=broker, name="default").running():
        clock[0] += 7200
    async with App(daily(seen, "0 13 * * *", missed="all"), broker=broker, name="default").running():
        clock[0] += DAY
        await eventually(lambda: seen)
    assert seen == ["2026-06-02T13:00:00+00:00"]
    (change,) = [record for record in caplog.records if "has changed from 'cron 0 3 * * * (UTC)'" in record.message]
    assert (change.levelname, "apps" in change.message) == ("INFO", False)


@pytest.mark.postgres
async def test_a_renamed_function_fires_once_and_another_app_by_itself(broker, clock):
    seen, others = [], []

    @cron("0 12 * * *", name="report")
    async def renamed():
        seen.append("new")

    async with (
        App(daily(seen, "0 12 * * *"), name="shop", broker=broker).running() as old,
        App(renamed, name="shop", broker=broker).running(),
        App(daily(others, "0 12 * * *", name="report"), name="blog", broker=broker).running(),
    ):
        clock[0] += DAY
        await eventually(lambda: seen and others)
        names = {one.name for one in await Administration.of(old.connection()).queues() if one.group}
    assert names == {"schedule.shop.report", "schedule.blog.report"}
    assert (len(seen), len(others)) == (1, 1)


@pytest.mark.postgres
async def test_firings_are_skipped_while_one_runs(broker, clock):
    seen, go = [], asyncio.Event()

    @every(days=1, overlap="skip", workers=2)
    async def slow(at: datetime):
        seen.append(at.day)
        await go.wait()

    async with App(slow, broker=broker, name="default").running() as app:
        for _ in range(3):
            clock[0] += DAY
            await fired(app, clock[0])
        go.set()
        await eventually(lambda: app.snapshot().subscribers[0].counters["acked"])
        clock[0] += DAY
        await eventually(lambda: seen == [2, 5])


async def test_firings_are_skipped_while_one_waits_for_its_retry(each_store, clock):
    seen = []

    @every(days=1, overlap="skip")
    async def failing(at: datetime):
        seen.append(at.day)
        raise Retry(after=3600)

    async def all_are_delayed():
        due_or_running, delayed = await unfinished(app)
        return delayed and not due_or_running

    async with App(failing, name="default", broker=each_store).running() as app:
        for _ in range(2):
            clock[0] += DAY
            await fired(app, clock[0])
            await eventually(all_are_delayed)
    assert seen == [2]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("seconds_late", "expected"), [(59, ["2026-06-06T12:00:00+00:00"]), (61, [])], ids=["59", "61"]
)
async def test_after_a_long_stop_skip_fires_only_a_time_of_the_last_minute(each_store, clock, seconds_late, expected):
    seen = []
    report = daily(seen, "0 12 * * *", missed="skip")

    async def all_are_handled():
        return await unfinished(app) == (0, 0)

    async with App(report, name="default", broker=each_store).running():
        pass
    last_missed = clock[0] + 5 * DAY
    clock[0] = last_missed + seconds_late
    async with App(report, name="default", broker=each_store).running() as app:
        await fired(app, last_missed)
        await eventually(all_are_handled)
    assert seen == expected


@pytest.mark.parametrize("expression", ["30 2 * * *", "0 30 2 * * *"])
def test_a_fixed_time_when_clocks_change(expression):
    nightly = Cron(expression, "Europe/Berlin")
    assert nightly.between(at("2026-03-28T12:00Z"), at("2026-03-29T12:00Z")) == [at("2026-03-29T03:00+02:00")]
    assert nightly.between(at("2026-10-24T12:00Z"), at("2026-10-25T12:00Z")) == [at("2026-10-25T02:30+02:00")]
    assert nightly.after(at("2026-10-25T02:10+01:00")) == at("2026-10-26T02:30+01:00"), "never in the past"


@pytest.mark.parametrize("options", [{"overlap": True}, {"overlap": "skip", "missed": "all"}, {"name": "a.b"}], ids=str)
def test_mistakes(options):
    with pytest.raises(ExceptionGroup, match=f"{next(iter(options))}="):
        App(daily([], "0 0 * * *", **options)).build()


async def test_the_cause_in_a_group_of_errors_is_logged(caplog):
    class Failing(Component):
        async def run(self):
            raise ExceptionGroup("unhandled errors in a TaskGroup", [TypeError("the cause")])

    with pytest.raises(ExceptionGroup):
        async with App(broker="memory://", components=[Failing()]).running():
            await asyncio.Event().wait()
    assert "TypeError: the cause" in caplog.text


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("ordered_by", [None, "key"])
async def test_the_next_run_ends_a_retry_that_waits(each_store, ordered_by):
    calls, letters = [], []

    @every(seconds=1, backoff=Backoff(first=DAY, max=DAY), ordered_by=ordered_by)
    async def clean(due: datetime) -> None:
        calls.append(due)
        raise KeyError("the shop is down")

    @subscriber("schedule.shop.clean.dead", group="audit")
    async def audit(message: Message) -> None:
        letters.append(message)

    async with App(clean, audit, broker=each_store, name="shop").running():
        await eventually(lambda: len(letters) >= 2)
    assert len(calls) == len(set(calls)), "no run is retried"
    assert "the next run is due" in letters[0].headers["streamfw-error"]
    assert "the shop is down" in letters[0].headers["streamfw-error"]
