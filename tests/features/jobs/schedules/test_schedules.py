"""When periodic work is due, and that it runs."""

import asyncio
import itertools
import sys
import zoneinfo
from datetime import UTC, datetime
from zoneinfo import ZoneInfo

import pytest

from streamfw import App, cron, every
from streamfw.contracts.store.schedules import ScheduleStore
from streamfw.jobs.schedules import Cron, Every
from streamfw.jobs.schedules.scheduler import Scheduler
from streamfw.memory.broker import MemoryBroker
from streamfw.testing import TestApp
from tests.conformance.synthetic import PositionalBroker
from tests.helpers import eventually

BERLIN = ZoneInfo("Europe/Berlin")


def at(*moment: int, fold: int = 0) -> float:
    return datetime(*moment, tzinfo=BERLIN, fold=fold).timestamp()  # type: ignore[misc, arg-type]


def test_an_interval() -> None:
    schedule = Every(300)
    assert schedule.after(1000) == 1300
    assert schedule.between(1000, 1299) == []
    assert schedule.between(1000, 1900) == [1300, 1600, 1900]
    assert len(schedule.between(0, 10**9)) == 1000
    assert schedule.between(0, 10**9)[-1] == 999_999_900


def test_a_time_of_day_when_clocks_change() -> None:
    nightly = Cron("30 2 * * *", "Europe/Berlin")
    forward = nightly.between(at(2026, 3, 28, 12), at(2026, 3, 30, 12))
    assert forward == [at(2026, 3, 29, 3), at(2026, 3, 30, 2, 30)], "half past two is missing on the 29th"
    back = nightly.between(at(2026, 10, 24, 12), at(2026, 10, 26, 12))
    assert back == [at(2026, 10, 25, 2, 30), at(2026, 10, 26, 2, 30)], "half past two comes twice on the 25th"
    hourly = Cron("0 * * * *", "Europe/Berlin").between(at(2026, 10, 25, 1, 30), at(2026, 10, 25, 3, 30))
    assert hourly == [at(2026, 10, 25, 2), at(2026, 10, 25, 2, fold=1), at(2026, 10, 25, 3)]


def test_rare_and_frequent_work_after_a_long_pause() -> None:
    assert Cron("0 0 1 1 *").between(0, datetime(2026, 6, 1, tzinfo=UTC).timestamp())[-1] == at(2026, 1, 1, 1)
    minutes = Cron("* * * * *").between(0, 10**9)
    assert len(minutes) == 1000
    assert minutes[-1] == 10**9 - 10**9 % 60


@pytest.mark.parametrize(
    ("mark", "said"),
    [
        (every(), "every 0 seconds: an interval from 1 second on is needed"),
        (cron("every day"), "'every day' is no cron expression"),
        (cron("0 0 31 2 *"), "is no cron expression"),
        (cron("0 3 * * *", tz="Berlin"), "tz='Berlin' is no time zone of this machine"),
        (every(days=1, missed="never"), "missed='never': one of once, skip, all is needed"),  # type: ignore[arg-type]
    ],
)
def test_mistakes(mark: object, said: str) -> None:
    @mark  # type: ignore[operator]
    async def clean() -> None: ...

    with pytest.raises(ExceptionGroup) as caught:
        App(clean).build()
    assert said in str(caught.value)


@pytest.fixture
def no_time_zones(monkeypatch):
    """Hides the system's database of time zones, and the package tzdata."""
    for name in {"tzdata", *(name for name in sys.modules if name.startswith("tzdata."))}:
        monkeypatch.setitem(sys.modules, name, None)
    folders = zoneinfo.TZPATH
    zoneinfo.reset_tzpath([])
    yield
    zoneinfo.reset_tzpath(folders)


def test_a_machine_without_time_zones_is_told_to_install_them(no_time_zones):
    @cron("0 3 * * *", tz="Indian/Mahe")
    async def clean() -> None: ...

    with pytest.raises(ExceptionGroup) as caught:
        App(clean).build()
    assert "pip install tzdata" in str(caught.value)
    assert "Europe/Berlin" not in str(caught.value)


def test_a_broker_without_schedules_is_refused_and_another_one_may_store_them() -> None:
    @every(hours=1)
    async def clean() -> None: ...

    @every(hours=1, broker="notes")
    async def count() -> None: ...

    brokers = {"default": PositionalBroker(), "notes": MemoryBroker()}
    with pytest.raises(ExceptionGroup, match=r"name one that does with broker= \(here: notes\)"):
        App(clean, brokers=brokers).build()
    App(count, brokers=brokers).build()


@pytest.mark.slow
async def test_with_a_virtual_clock() -> None:
    seen: list[object] = []

    @every(minutes=10)
    async def clean() -> None:
        seen.append("clean")

    @cron("0 3 * * *", tz="Europe/Berlin")
    async def report(moment: datetime) -> None:
        seen.append(moment.astimezone(BERLIN).hour)

    async with TestApp(App(clean, report)) as tb:
        await tb.settle()
        assert seen == []
        await tb.advance(3610)
        assert seen.count("clean") == 6
        earlier = seen.count(3)  # the first hour may have been the one before three o'clock
        await tb.advance(24 * 3600, timeout=120)
        assert seen.count(3) - earlier == 1
        assert seen.count("clean") == 6 * 25


async def test_a_firing_is_not_passed_when_readings_of_the_clock_disagree(monkeypatch) -> None:
    now, errors = Scheduler.now, itertools.cycle([-0.001, 0.001])
    monkeypatch.setattr(Scheduler, "now", lambda scheduler: now(scheduler) + next(errors))
    fired: list[float] = []

    @every(minutes=10)
    async def clean() -> None:
        fired.append(asyncio.get_running_loop().time())

    async with TestApp(App(clean)) as tb:
        began = asyncio.get_running_loop().time()
        await tb.advance(3700)
    assert len(fired) == 6
    assert all(at - began < 600 * number + 30 for number, at in enumerate(fired, 1))


async def test_missed_firings() -> None:
    """The app did not run for an hour."""
    seen: dict[str, int] = {"once": 0, "skip": 0, "all": 0}

    @every(minutes=10)
    async def once() -> None:
        seen["once"] += 1

    @every(minutes=10, missed="skip")
    async def skip() -> None:
        seen["skip"] += 1

    @every(minutes=10, missed="all")
    async def each() -> None:
        seen["all"] += 1

    broker = MemoryBroker()
    async with broker.connect() as connection:
        now = datetime.now(UTC).timestamp()
        for name in ("once", "skip", "each"):
            # The last one was due 2 minutes ago.
            await ScheduleStore.of(connection).fired(f"schedule.shop.{name}", now - 3600 - 120)
    async with App(once, skip, each, name="shop", broker=broker).running():
        await eventually(lambda: seen == {"once": 1, "skip": 0, "all": 6})
        await asyncio.sleep(0.05)
        assert seen == {"once": 1, "skip": 0, "all": 6}


async def test_a_failing_one_is_tried_again_and_shown() -> None:
    tries: list[int] = []

    @every(minutes=10, attempts=3)
    async def clean() -> None:
        tries.append(1)
        if len(tries) < 2:
            raise OSError("the disk is busy")

    app = App(clean, name="shop")
    async with TestApp(app) as tb:
        with tb.expect(OSError):
            await tb.advance(700)
        assert len(tries) == 2
        (facts,) = app.snapshot().subscribers
        assert (facts.schedule, facts.subscription.name) == ("every 10 min", "schedule.shop.clean")
