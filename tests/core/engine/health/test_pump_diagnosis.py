"""Each state of a subscriber, as health and the metrics show it."""

import asyncio
import threading
from contextlib import asynccontextmanager

import pytest

from streamfw import App, Backoff, Limit, subscriber
from streamfw.contracts.administration import QueueStatus, RetryingMessage
from streamfw.observe.diagnosis import Diagnosis, diagnose_queue, most_severe
from tests.core.rig import FakeSource, Order, away, pumping
from tests.helpers import eventually, pumps_of

NEVER = Backoff(first=3600, max=3600)


@asynccontextmanager
async def in_state(state, handler, count=1, **options):
    app = App(subscriber("jobs", **options)(handler), broker="memory://", drain_timeout=0)
    async with app.running():
        for number in range(count):
            await app.publish("jobs", number, key="tea", message_id=f"m{number}")
        await eventually(lambda: app.snapshot().subscribers[0].diagnosis.state == state)
        yield app


def reason(app, state, ok=True):
    health = app.health()
    (found,) = health.states.values()
    states = [one.labels["state"] for one in app.metrics() if one.name == "streamfw_subscriber_state"]
    assert (found.state, states, health.ok) == (state, [state], ok)
    return found.reason


@pytest.mark.parametrize(("order", "state"), [(None, "retrying"), ("key", "held")])
async def test_a_failure_is_named_with_its_message_error_and_line(order, state):
    async def fails(number: int):
        raise KeyError("postgres://shop:hunter2@db\nforged")

    async with in_state(state, fails, workers=4, backoff=NEVER, ordered_by=order) as app:
        text = reason(app, state)
    assert "attempt 2 is due in " in text and "for message m0" in text and "KeyError" in text and " in fails" in text
    assert ("key 'tea'" in text) == bool(order) and "hunter2" not in text and "\n" not in text


async def test_a_retry_that_has_succeeded_is_forgotten():
    calls = []

    async def fails_once(number: int):
        calls.append(number)
        assert calls[1:]

    async with in_state("idle", fails_once, backoff=Backoff(first=0.01)) as app:
        await eventually(lambda: calls[1:] and not app.snapshot().subscribers[0].gauges["in_flight"])
        assert reason(app, "idle") == "no message waits for this process"
        await app.pause(fails_once)
        assert "resumed" in reason(app, "paused")


@pytest.mark.parametrize(("workers", "state"), [(1, "busy"), (2, "working")])
async def test_a_long_handler_stays_healthy(workers, state):
    async def long(number: int):
        await asyncio.Event().wait()

    async with in_state(state, long, workers=workers) as app:
        assert "workers are busy" in reason(app, state)


@pytest.mark.parametrize("by", [None, "key"])
async def test_a_limit_is_no_busy_worker(by):
    async def quick(number: int): ...

    async with in_state("limited", quick, 2, limit=Limit(1, per=3600, by=by, each_process=True)) as app:
        assert ("key 'tea'" in reason(app, "limited")) == bool(by)


@pytest.mark.parametrize("workers", [1, 2])
async def test_overdue_threads_fail_health_when_they_have_all_workers(workers):
    may_end = threading.Event()

    def hangs(number: int):
        may_end.wait()

    async with in_state("overdue", hangs, workers=workers, timeout=0.01) as app:
        try:
            assert reason(app, "overdue", ok=workers > 1).endswith("cannot be cancelled: message m0")
        finally:
            may_end.set()


async def test_a_broker_that_is_away():
    async def handler(order: Order): ...

    source = FakeSource([])
    source.reopen_faults.extend([away()] * 1000)
    async with pumping(handler, source) as rig:
        source.fail_fetch(away())
        await eventually(lambda: not rig.pump.health().ok)
        assert rig.pump.diagnose() == Diagnosis("away", "fetching: the server is away", False)


def test_the_facts_of_a_broker_give_the_same_states():
    def state(retries=(), **facts):
        return diagnose_queue(QueueStatus(name="jobs", group="shop", **facts), retries).state

    retry = RetryingMessage(name="jobs", body=b"", key="tea", attempt=5, holds_key=True)
    assert [state(consumers=1), state(in_work=1), state([retry], waiting=1)] == ["idle", "working", "held"]
    assert [state(unread=57), state(waiting=1, in_work=0, unread=57)] == ["unknown", "unknown"]
    assert [state(paused=True), state(waiting=1, consumers=0)] == ["paused", "stopped"]
    assert most_severe([Diagnosis("idle", ""), Diagnosis("held", ""), Diagnosis("busy", "")]).state == "held"


async def test_the_state_follows_the_retries_in_the_broker(tmp_path, monkeypatch):
    monkeypatch.setattr("streamfw.app.backlog_monitor.MIN_INTERVAL_SECONDS", 0.01)
    monkeypatch.setattr("streamfw.util.pace.MAX_COOLDOWN_SECONDS", 0.01)

    @subscriber("jobs", ordered_by="key", backoff=NEVER)
    async def fails(number: int):
        raise KeyError("tea")

    def state(app):
        return [one.labels["state"] for one in app.metrics() if one.name == "streamfw_subscriber_state"]

    url = f"sqlite:///{tmp_path}/shop.db"
    async with App(fails, name="default", broker=url).running() as app:
        await app.publish("jobs", 1, key="k")
        await eventually(lambda: state(app) == ["held"])
    async with App(fails, name="default", broker=url).running() as app:
        await eventually(lambda: state(app) == ["held"])
        assert "KeyError: 'tea'" in reason(app, "held")
        await app.connection().withdraw("jobs", "default")
        await eventually(lambda: state(app) == ["idle"])


@pytest.mark.parametrize("fails", ["before the list is read", "while the list is under way"])
async def test_a_retry_that_is_newer_than_the_brokers_list_is_still_named(tmp_path, monkeypatch, fails):
    monkeypatch.setattr(
        "streamfw.app.backlog_monitor.MIN_INTERVAL_SECONDS", 3600.0
    )  # a second list would hide the fault
    may_settle, was_read, may_answer = asyncio.Event(), asyncio.Event(), asyncio.Event()

    @subscriber("jobs", backoff=NEVER)
    async def handle(number: int):
        raise KeyError("tea")

    async with App(handle, name="default", broker=f"sqlite:///{tmp_path}/shop.db", drain_timeout=0).running() as app:
        (pump,) = pumps_of(app)
        connection = app.connection()
        settle, retries = type(pump.source).settle, type(connection).retries

        async def settle_late(source, settlements):
            await may_settle.wait()
            return await settle(source, settlements)

        async def answer_late(*arguments):
            stored = await retries(*arguments)
            assert not stored
            was_read.set()
            await may_answer.wait()
            return stored

        async def fail():
            await app.publish("jobs", 1)
            await eventually(lambda: pump.counters.retried)

        monkeypatch.setattr(type(pump.source), "settle", settle_late)
        monkeypatch.setattr(type(connection), "retries", answer_late)
        if fails == "before the list is read":
            await fail()
        app.metrics()
        await was_read.wait()
        if fails == "while the list is under way":
            await fail()
        may_settle.set()
        await eventually(lambda: not pump.in_flight)
        may_answer.set()
        await asyncio.sleep(0)
        assert "KeyError: 'tea'" in reason(app, "retrying")
