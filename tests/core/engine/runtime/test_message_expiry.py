"""Expiry in the runtime. ``tests/generated/guarantees`` has the promise for every broker."""

import asyncio
import logging
import time
from datetime import datetime
from pathlib import Path

import pytest

from streamfw import App, Backoff, Batch, DeadLetter, Limit, Message, SharedCommit, every, subscriber
from streamfw.brokerkit.own_tables import QueueTable
from streamfw.jobs import Finished, Jobs
from streamfw.message import DUE, EXPIRES, NO_HEADERS, Outgoing, new_message_id, with_due
from streamfw.outbox import Outbox, outbox, relay
from streamfw.testing import TestApp
from streamfw.vocabulary.declaration import declarations
from tests.helpers import eventually

PAST = {DUE: "1000", EXPIRES: "60"}


def service(seen, act=None, **options):
    async def one(number: int) -> None:
        seen.append(number)
        if act is not None:
            await act(number)

    async def many(numbers: list[int]) -> None:
        for number in numbers:
            await one(number)

    return subscriber("jobs", **options)(many if "batch" in options else one)


def counted(app, name="expired"):
    return sum(one.counters.get(name, 0) for one in app.snapshot().subscribers)


def warnings_of(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


async def fail(number):
    raise ValueError(number)


SHAPES = pytest.mark.parametrize("shape", [{}, {"batch": Batch(1)}, {"ordered_by": "key"}])


@SHAPES
@pytest.mark.parametrize(("options", "published"), [({}, {"expires": 25}), ({"max_age": 25}, {})])
async def test_retries_keep_the_deadline(shape, options, published):
    """celery/celery#980, #3297"""
    seen, backoff = [], Backoff(first=10, factor=1, jitter=False)
    async with TestApp(App(service(seen, fail, backoff=backoff, **shape, **options)), raise_errors=False) as test:
        await test.app.publish("jobs", 1, key="a", delay=100, **published)
        await test.advance(200)
        assert seen == [1, 1, 1]
        assert (counted(test.app), counted(test.app, "dropped")) == (1, 1)
        test.assert_dropped("jobs")


@SHAPES
async def test_a_message_expires_in_the_prefetch(shape):
    """celery/celery#4287"""
    seen = []
    async with TestApp(App(service(seen, lambda _: asyncio.sleep(10), **shape))) as test:
        await test.app.publish_many("jobs", range(5), key="a", expires=15)
        await test.app.publish("jobs", 5, key="a")
        await test.advance(100)
    assert seen == [0, 1, 5]


@pytest.mark.slow
@pytest.mark.parametrize("shape", [{"ordered_by": "key"}, {"batch": Batch(500)}, {"expired": DeadLetter}])
async def test_a_long_run_of_expired_messages_takes_one_log_record(shape, caplog):
    """celery/celery#6736. The limit would let one message begin in an hour."""
    seen = []
    app = App(service(seen, limit=Limit(1, per=3600, each_process=True), **shape), broker="memory://")
    async with app.running():
        await app.publish_many("jobs", range(3000), key="a", headers=PAST)
        await app.publish("jobs", -1, key="a")
        await eventually(lambda: seen)
        assert [one.value for one in app.metrics() if "messages_expired" in one.name] == [3000]
    assert seen == [-1]
    assert len(warnings_of(caplog)) == 1


@pytest.mark.parametrize(("by", "shape"), [(None, {}), (None, {"batch": Batch(1)}), ("key", {})])
async def test_a_message_that_expires_behind_a_limit_takes_no_permit(by, shape):
    seen = []
    async with TestApp(App(service(seen, limit=Limit(1, per=60, by=by), **shape))) as test:
        await test.app.publish_many("jobs", range(50), key="a", expires=30)
        await test.app.publish("jobs", -1, key="a", expires=65)
        await test.advance(63)
        assert (seen, counted(test.app)) == ([0, -1], 49)


async def test_the_earlier_of_both_deadlines_counts_and_a_batch_keeps_the_rest():
    seen = []
    async with TestApp(App(service(seen, max_age=50, batch=Batch(10, wait=30)))) as test:
        await test.app.publish("jobs", 0, expires=20)
        await test.app.publish("jobs", 1, expires=500)
        await test.app.publish("jobs", 2, headers={DUE: str(time.time() - 40), EXPIRES: "500"})
        await test.advance(40)
        await test.advance(1000)
        await test.app.publish("jobs", 3)
        await test.advance(40)
    assert seen == [1, 3]


@pytest.mark.parametrize("options", [{"commit": SharedCommit()}, {}, {"batch": Batch(10)}])
async def test_transactions_leave_expired_messages_out(tmp_path, options):
    seen = []
    app = App(service(seen, transactional=True, **options), name="default", broker=f"sqlite:///{tmp_path}/queues.db")
    await app.pause("many" if "batch" in options else "one")
    async with app.running():
        for number in range(12):
            await app.publish("jobs", number, headers=PAST if number % 3 == 1 else None)
        await app.resume("many" if "batch" in options else "one")
        await eventually(lambda: counted(app, "settled") == 12)
        assert (seen, counted(app)) == ([number for number in range(12) if number % 3 != 1], 4)


async def test_a_subscriber_of_dead_letters_gets_an_expired_one():
    letters = []

    @subscriber("jobs.dead", group="archive")
    async def dead(message: Message) -> None:
        letters.append(message.headers["streamfw-error-type"])

    async with TestApp(App(service([], expired=DeadLetter), dead)) as test:
        await test.app.publish("jobs", 1, headers=PAST)
        await test.settle()
    assert letters == ["Expired"]


async def test_reschedule_moves_the_deadline():
    seen = []
    async with TestApp(App(service(seen, max_age=50))) as test:
        await test.app.publish_unique("jobs", 1, "a", if_waiting="keep", delay=10, expires=5)
        assert await test.app.reschedule("jobs", 1000, unique_key="a")
        await test.advance(1001)
    assert seen == [1]


@pytest.mark.parametrize("way", ["outbox", "late outbox", "forward"])
async def test_the_outbox_and_forward_keep_the_deadline(tmp_path, monkeypatch, way):
    seen, brokers = [], {"default": "memory://", "db": f"sqlite:///{tmp_path}/store.db"}
    handler = service(seen, max_age=0.2 if way == "late outbox" else None)
    app = App(handler, brokers=brokers, outbox=Outbox("db", always=True))
    for module in (outbox, relay):
        monkeypatch.setattr(module, "KEEP_AGE_AFTER_SECONDS", 0.1)
    await app.pause("relay_default")
    async with app.running():
        if way == "forward":
            headers = with_due(NO_HEADERS, -10, 5)
            await app.forward([Outgoing(name="jobs", body=b"1", message_id=new_message_id(), headers=headers)])
        else:
            await app.publish("jobs", 1, expires=0.2 if way == "outbox" else None)
        await asyncio.sleep(0.25)
        await app.resume("relay_default")
        await eventually(lambda: counted(app))
        assert [one.handler.rpartition(".")[2] for one in app.snapshot().subscribers if one.counters["expired"]] == [
            "one"
        ]
    assert not seen


async def test_a_firing_ages_from_its_time():
    seen = []

    @every(seconds=10, max_age=12)
    async def slow(at: datetime) -> None:
        seen.append(at)
        await asyncio.sleep(35 if len(seen) == 1 else 0)

    async with TestApp(App(slow)) as test:
        await test.advance(49)
        assert counted(test.app) == 2
    assert round((seen[1] - seen[0]).total_seconds()) == 30


@pytest.mark.parametrize("headers", [{EXPIRES: "soon"}, {EXPIRES: "nan"}, {EXPIRES: "1", DUE: b"\xff"}])
async def test_a_malformed_deadline_is_reported_and_the_message_runs(headers, caplog):
    seen = []
    async with TestApp(App(service(seen))) as test:
        await test.app.publish_many("jobs", [1, 2], headers=headers)
        await test.settle()
    assert seen == [1, 2]
    assert ["no number of seconds" in text for text in warnings_of(caplog)] == [True]


@pytest.mark.parametrize("expires", [0, -1, True, "60", float("nan"), datetime.max])
async def test_a_wrong_expires_is_refused(expires):
    async with TestApp(App(service([]))) as test:
        with pytest.raises(ValueError, match="seconds from the due time"):
            await test.app.publish("jobs", 1, expires=expires)


@pytest.mark.parametrize(
    ("source", "options", "words"),
    [
        ("jobs", {"max_age": 0}, "max_age: 0: a number of seconds"),
        ("jobs", {"expires": 5}, "expires: there is no such option"),
        ("jobs", {"expired": "dead"}, "neither the class Drop nor"),
        ("jobs", {"expired": DeadLetter, "dead_letter": None}, "discards dead letters"),
        (QueueTable("job", id="id", leased_until="until"), {"max_age": 5}, "max_age= needs .*created"),
    ],
)
def test_wrong_options_are_refused(source, options, words):
    @subscriber(source, **options)
    async def handle(body: dict) -> None: ...

    with pytest.raises(ExceptionGroup, match=words):
        App(handle, broker="sqlite:////nowhere/queues.db").build()


@pytest.mark.slow
@pytest.mark.parametrize("run_in", ["thread", "process"])
async def test_a_message_expires_while_it_waits_for_a_thread_or_a_child(tmp_path, run_in):
    handler = subscriber("others", run_in=run_in)(subscriber("jobs", run_in=run_in)(hold))
    try:
        app = App(handler, broker="memory://", threads=1, processes=1)
        async with app.running():
            await app.publish("others", str(tmp_path / "first"))
            await eventually((tmp_path / "first").exists)
            await app.publish("jobs", str(tmp_path / "second"), expires=0.2)
            await asyncio.sleep(0.4)
            (tmp_path / "go").touch()
            await eventually(lambda: counted(app, "settled") == 2)
            assert (counted(app), (tmp_path / "second").exists()) == (1, False)
    finally:
        declarations(hold).clear()


def hold(path: str) -> None:
    Path(path).touch()
    while not Path(path).with_name("go").exists():
        time.sleep(0.01)


async def test_an_expired_job_ends_in_its_record_and_its_set():
    jobs, ends = Jobs("jobs"), []

    @subscriber("merge")
    async def merge(finished: Finished[int]) -> None:
        ends.append((len(finished.done), len(finished.failed)))

    async with TestApp(App(service([], lambda _: asyncio.sleep(10)), merge, components=[jobs])) as test:
        await jobs.publish_all("jobs", [1, 2], then="merge", value=1, expires=5)
        late = await test.app.publish("jobs", 3, expires=5)
        await test.advance(30)
        assert ((await jobs.get(late)).state, ends) == ("expired", [(1, 1)])
