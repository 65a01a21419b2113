"""The rule about stalls. The tests make the looks themselves, so no time passes."""

import asyncio
import sqlite3
from contextlib import closing
from itertools import count
from types import FunctionType, MethodType

import pytest

from streamfw import App, Backoff, Batch, Limit
from streamfw.app.stall_monitor import CHECKS_PER_TIMEOUT, StallMonitor
from streamfw.broker import Health, Source
from streamfw.brokerkit.leases.claims import Claimed
from streamfw.engine.health.stall_evidence import MIN_BACKLOG
from streamfw.errors import BrokerUnavailable
from streamfw.memory.tracked import MemoryTrackedMessages
from streamfw.outbox import Tracked
from tests.helpers import eventually

TIMEOUT = 60.0


async def never_ends(number: int):
    await asyncio.Event().wait()


async def quick(number: int): ...


async def collects(numbers: list[int]): ...


def app_of(handler, **options):
    app = App(broker="memory://", drain_timeout=0, stall_timeout=0)
    own = FunctionType(handler.__code__, globals(), closure=handler.__closure__)  # a function keeps its declarations
    own.__annotations__ = handler.__annotations__
    app.subscriber("jobs", **options)(own)
    return app


def pump_of(app, marks=lambda: ["the same"]):
    """Return the pump, whose source claims to have these due messages."""

    async def due_messages():
        return marks()

    pump = app.build().subscribers[0].pump
    pump.source.due_messages = due_messages
    return pump


async def state_after(pump, looks=CHECKS_PER_TIMEOUT + 2):
    """The first look notes the progress, and the second finds the message."""
    watch = StallMonitor(TIMEOUT, lambda: [pump], ())
    for _ in range(looks):
        await watch.check(TIMEOUT / CHECKS_PER_TIMEOUT)
    return pump.diagnose().state


async def test_a_stall_takes_its_time_is_logged_once_and_ends_with_the_first_start(caplog):
    async with (app := app_of(quick)).running():
        pump = pump_of(app)
        assert await state_after(pump, CHECKS_PER_TIMEOUT + 1) == "idle"
        assert await state_after(pump, 3) == "stalled" and not app.health().ok
        assert caplog.text.count("stalled: nothing has begun for") == 1
        await app.publish("jobs", 1)
        await eventually(lambda: app.health().ok)


@pytest.mark.parametrize("is_backlog", [False, True], ids=["an id again after a failover", "two bursts"])
@pytest.mark.parametrize("earlier_looks", [2, 3])
async def test_one_long_pause_between_looks_is_no_stall(is_backlog, earlier_looks):
    numbers = count()

    def marks():
        return [next(numbers) for _ in range(MIN_BACKLOG)] if is_backlog else [20]

    async with (app := app_of(quick)).running():
        pump = pump_of(app, marks)
        assert await state_after(pump, earlier_looks) == "idle"
        watch = StallMonitor(TIMEOUT, lambda: [pump], ())

        await watch.check(TIMEOUT)  # the pause after a slow look
        assert pump.diagnose().state == "idle"

        await watch.check(TIMEOUT)
        assert pump.diagnose().state == "stalled"


@pytest.mark.parametrize("seconds", [-1, "60", float("nan")])
def test_a_wrong_timeout_is_refused(seconds):
    with pytest.raises(ExceptionGroup) as refused:
        App(broker="memory://", stall_timeout=seconds).build()
    assert "stall_timeout" in str(refused.value.exceptions[0])


def fails():
    raise BrokerUnavailable("away")


@pytest.mark.parametrize(
    ("size", "order", "state"), [(1, None, "idle"), (MIN_BACKLOG, None, "stalled"), (MIN_BACKLOG, "key", "idle")]
)
async def test_messages_that_others_take_count_only_as_a_lasting_backlog(size, order, state):
    numbers = count()
    async with (app := app_of(quick, ordered_by=order)).running():
        assert await state_after(pump_of(app, lambda: [next(numbers) for _ in range(size)])) == state


async def test_an_error_or_a_long_poll_is_no_evidence():
    async with (app := app_of(quick)).running():
        assert await state_after(pump_of(app, fails)) == "idle"
        (pump := pump_of(app)).source.longest_poll = TIMEOUT
        assert await state_after(pump) == "idle"
        assert await state_after(pump) == "stalled"


@pytest.mark.parametrize(
    ("handler", "options", "state"),
    [
        (never_ends, {"workers": 4}, "stalled"),
        (never_ends, {"workers": 1}, "busy"),
        (never_ends, {"workers": 4, "prefetch": 2}, "working"),
        (never_ends, {"workers": 4, "limit": Limit(1)}, "limited"),
        (collects, {"workers": 4, "batch": Batch(10, wait=3600)}, "working"),
    ],
)
async def test_only_a_worker_that_may_start_a_message_counts(handler, options, state):
    async with (app := app_of(handler, **options)).running():
        await app.publish_many("jobs", [1, 2])
        pump = pump_of(app)
        await eventually(lambda: pump.in_flight == 2 and len(pump.queue.ready) < 2)
        assert await state_after(pump) == state


async def test_a_pump_that_keeps_its_messages_stalls_unless_its_source_stands_by():
    async with (app := app_of(quick)).running():
        pump = pump_of(app, list)
        pump.control.hold()
        await app.publish("jobs", 1, message_id="m1")
        await eventually(lambda: pump.in_flight)
        assert await state_after(pump) == "stalled" and pump.diagnose().reason.endswith("message m1")
        pump.source.health = lambda: Health(True, "the group moves its partitions", "standby")
        assert await state_after(pump, 1) == "working"
        pump.source.health = lambda: Health(True)
        pump.source.due_messages = MethodType(Source.due_messages, pump.source)  # of an earlier release
        assert await state_after(pump) == "working"


async def test_messages_behind_a_key_that_no_worker_has_are_a_stall():
    async with (app := app_of(quick, ordered_by="key")).running():
        pump = pump_of(app, list)
        pump.lanes.active["tea"] = None
        await app.publish("jobs", 1, key="tea")
        await eventually(lambda: pump.lanes.parked_count)
        assert await state_after(pump) == "stalled"


@pytest.mark.parametrize(
    ("health", "state"),
    [
        (Health(False, "of an earlier release"), "blocked"),
        (Health(True, "of an earlier release"), "idle"),
        (Health.of_error(BrokerUnavailable("no answer")), "away"),
        (Health(True, "by an operator", "paused"), "paused"),
    ],
)
async def test_a_source_reports_its_state(health, state):
    async with (app := app_of(quick)).running():
        (pump := pump_of(app)).source.health = lambda: health
        found = pump.diagnose()
        assert (found.state, found.reason, found.ok) == (state, health.detail, health.ok)


async def test_an_attempt_after_a_timeout_is_not_merely_busy():
    attempts = count(1)

    async def slow(number: int):
        if next(attempts) == 3:
            pump.worker_pool.handler_timeouts.seconds = 3600.0  # so that the third one lasts
        await asyncio.Event().wait()

    async with (app := app_of(slow, timeout=0.01, backoff=Backoff(first=0.001))).running():
        pump = pump_of(app)
        await app.publish("jobs", 1, message_id="m1")
        await eventually(lambda: "attempt 3 has run for" in pump.diagnose().reason)
        found = pump.diagnose()
    assert found.state == "retrying" and found.reason.startswith("TimeoutError") and found.reason.endswith("message m1")


async def claims_nothing(limit, max_bytes):
    return Claimed([], found_rows=False)


async def test_a_relay_that_gets_no_rows_fails_health(tmp_path):
    brokers = {"default": "memory://", "db": f"sqlite:///{tmp_path}/store.db"}
    app = App(brokers=brokers, outbox="db", stall_timeout=0)
    async with app.running():
        relays = [one.pump for one in app.build().subscribers if one.broker == "db"]
        for pump in relays:
            pump.source._claim = claims_nothing
        with closing(sqlite3.connect(tmp_path / "store.db")) as db, db:
            db.execute("begin")
            await app.publish("jobs", 1, using=db)
        assert "stalled" in [await state_after(pump) for pump in relays] and not app.health().ok


async def test_tracked_messages_that_are_not_sent_fail_health():
    tracked = Tracked("default", ["jobs"], in_memory=True)
    tracked._run_sending_loop = lambda target: asyncio.Event().wait()
    app = App(broker="memory://", publish_middleware=[tracked], drain_timeout=0, stall_timeout=0.04)
    async with app.running():
        await app.publish("jobs", 1)
        await eventually(lambda: not app.health().ok)
        assert app.health().components["tracked"].state == "stalled"


async def test_a_tracked_message_that_waits_for_a_slow_store_is_no_stall(monkeypatch):
    asked, answer = asyncio.Event(), asyncio.Event()

    async def slowly(self):
        asked.set()
        await answer.wait()
        return 0, 0.0

    monkeypatch.setattr(MemoryTrackedMessages, "waiting", slowly)
    tracked = Tracked("default", ["jobs"], in_memory=True)
    app = App(broker="memory://", publish_middleware=[tracked])
    async with app.running():
        await asked.wait()
        await app.publish("jobs", 1)
        due = await tracked.due_messages()
        answer.set()
    assert not due
