"""Records, results and cancellation, in memory and on SQLite. Tests name the reports of peers that they repeat."""

import asyncio
import cProfile
import os
import pstats
import sqlite3
import threading
import types
from contextlib import closing
from datetime import timedelta

import pytest

from streamfw import App, Batch, DeadLetter, Limit, Message, Retry, subscriber
from streamfw.administration import Administration
from streamfw.brokerkit.own_tables import QueueTable
from streamfw.brokerkit.sql.jobs import SqlRecords
from streamfw.contracts.store.jobs import JobStore
from streamfw.contracts.store.schedules import ScheduleStore
from streamfw.contracts.store.tracked import TrackedStore
from streamfw.errors import BrokerUnavailable, DecodeError, Duplicate, NotRunning, OutcomeUnknown, PartialFailure
from streamfw.inbox import Inbox
from streamfw.integrations.sync import SyncApp
from streamfw.jobs import JobFailed, Jobs, Ledger, Progress, UnknownJob, ledger, recorder
from streamfw.jobs.schedules import every
from streamfw.memory.jobs import MemoryRecords
from streamfw.memory.marks import MemoryMarks
from streamfw.message import Outgoing, Unique
from streamfw.outbox.tracked import Tracked
from streamfw.testing import TestApp
from tests.helpers import eventually, pumps_of

from . import service
from .kit import SOON, Detailed, for_ever, reaches


@pytest.fixture
def url(tmp_path):
    return f"sqlite:///{tmp_path}/q.db?synchronous=normal"


def asker(url, *names):
    """Another process, without subscribers."""
    jobs = Jobs(*names)
    return App(broker=url, components=[jobs]), jobs


async def test_the_life_of_a_job():
    @subscriber("q", attempts=3)
    async def work(number: int, progress: Progress) -> dict[str, int]:
        progress.report("begun")
        await asyncio.sleep(10)
        if len(tb.received(work)) == 1:
            raise ValueError("not\0 yet")
        return {"twice": 2 * number}

    jobs = Jobs("q", keep=timedelta(days=1))
    async with TestApp(App(work, components=[jobs]), raise_errors=False) as tb:
        one = await tb.publish("q", 4, delay=5)
        job = await jobs.get(one)
        assert (job.name, job.state, job.attempt, job.started) == ("q", "waiting", 0, None)
        await tb.advance(6)
        job = await jobs.get(one)
        assert (job.state, job.attempt, job.progress, job.ended) == ("running", 1, "begun", None)
        await tb.advance(9.2)
        job = await jobs.get(one)
        assert job.state == "retrying"
        assert "not\\x00 yet" in job.error
        with pytest.raises(TimeoutError, match="has not ended within 0 s"):
            await jobs.result(one, int, timeout=0)
        await tb.advance(20)
        job = await jobs.get(one)
        assert (job.state, job.attempt, job.error, job.progress) == ("done", 2, None, "begun")
        assert await jobs.result(one, dict[str, int]) == {"twice": 8}
        with pytest.raises(DecodeError, match="cannot be decoded"):
            await jobs.result(one, int)
        assert not await jobs.cancel(one)
        await tb.advance(86400)
        await eventually(lambda: not JobStore.of(tb.app.connection()).jobs()._rows, message="pruned without a command")


async def test_an_unknown_id_is_no_waiting_job(url):
    """celery/celery#3596, #4450."""
    app, jobs = asker(url, "q")
    with pytest.raises(NotRunning, match=r"components=\[jobs\]"):
        await jobs.get("x")
    async with app.running():
        for unknown in (1, "x", "", " run x", "\0\ud800", "x" * 5000, await app.publish("other", 1)):
            assert (await jobs.get(unknown), await jobs.cancel(unknown)) == (None, False)
            with pytest.raises(UnknownJob):
                await jobs.result(unknown, int)
        with pytest.raises(TypeError, match="not float"):
            await jobs.get(1.5)
        odd = await app.publish("q", 1, message_id="ü " * 300)
        assert (await jobs.get(odd)).id == odd


async def test_a_prefetched_job_does_not_begin_after_its_cancellation(url):
    seen, go_on = [], asyncio.Event()

    @subscriber("q")
    async def work(number: int) -> None:
        seen.append(number)
        await go_on.wait()

    web, jobs = asker(url, "q")
    async with web.running():
        ids = await web.publish_many("q", range(3))
        async with App(work, name="default", broker=url, components=[Jobs("q")]).running():
            await eventually(lambda: seen)
            assert await jobs.cancel(ids[1])
            go_on.set()
            await jobs.result(ids[2], None)
            assert seen == [0, 2]
            with pytest.raises(JobFailed, match="is cancelled"):
                await jobs.result(ids[1], None)


@pytest.mark.parametrize("reaction", ["ends", "fails", "ignores"])
async def test_a_stored_cancellation_ends_a_handler_in_a_drain(url, reaction, monkeypatch):
    """riverqueue/river#1358, #1245; procrastinate-org/procrastinate#1131, #1598."""
    monkeypatch.setattr("streamfw.jobs.keeper._CLEANUP_SECONDS", 0.0)
    calls = []

    @subscriber("q", backoff=SOON)
    async def work(number: int, progress: Progress) -> None:
        calls.append(number)
        progress.report(0.5)
        try:
            await for_ever()
        except asyncio.CancelledError:
            if reaction == "fails":
                raise ValueError("cleaning up") from None
            if reaction == "ignores":
                await for_ever()
            raise

    worker, stop = App(work, name="default", broker=url, components=[Jobs("q")], drain_timeout=3600), asyncio.Event()

    async def run():
        async with worker.running():
            await stop.wait()

    web, jobs = asker(url, "q")
    async with web.running(), asyncio.TaskGroup() as tasks:
        one, running = await web.publish("q", 1), tasks.create_task(run())
        assert (await reaches(jobs, one, "running")).progress == 0.5
        stop.set()
        await eventually(lambda: pumps_of(worker)[0].state == "draining")
        assert await Ledger.of(web.connection()).cancel(one)
        await running
        job = await jobs.get(one)
        assert (job.state, job.attempt, job.progress, calls) == ("cancelled", 1, 0.5, [1])
        assert not await ScheduleStore.of(web.connection()).has_unfinished("q")


@pytest.mark.parametrize("reason", ["the app stops", "its timeout is over"])
async def test_other_cancellations_do_not_cut_cleaning_up_in_silence(reason, caplog):
    cleaning = asyncio.Event()

    @subscriber("q", timeout=3600)
    async def work(number: int) -> None:
        try:
            await for_ever()
        finally:
            cleaning.set()
            await for_ever()

    jobs = Jobs("q")
    async with App(work, broker="memory://", components=[jobs], drain_timeout=0).running() as app:
        await jobs.cancel((await reaches(jobs, await app.publish("q", 1), "running")).id)
        await cleaning.wait()
        if reason == "its timeout is over":
            pool = pumps_of(app)[0].worker_pool
            pool.handler_timeouts._cancel_overdue(*pool.workers)
    assert [reason in text for text in caplog.messages if "cancelled again" in text] == [True]


async def test_regular_firings_of_a_schedule_that_is_not_listed_have_no_records(caplog):
    fired = []

    @every(seconds=60)
    async def report(message: Message) -> object:
        fired.append(message.message_id)
        return object()

    jobs = Jobs()
    async with TestApp(App(report, components=[jobs])) as tb:
        await tb.advance(61)
        assert await jobs.get(fired[0]) is None
        assert await jobs.result(await tb.app.fire(report), None) is None
        assert "has the result None: the result of a job is stored as JSON" in caplog.text


async def test_a_thread_is_told_and_waited_for():
    """procrastinate-org/procrastinate#1185."""
    told, leave = threading.Event(), threading.Event()

    @subscriber("q", publishes="results")
    def work(number: int, progress: Progress) -> int:
        while not progress.cancelled:
            leave.wait(0.01)
        told.set()
        leave.wait(60)
        return number

    jobs = Jobs("q")
    async with TestApp(App(work, components=[jobs])) as tb:
        one = await tb.publish("q", 1)
        await reaches(jobs, one, "running")
        await jobs.cancel(one)
        await eventually(told.is_set)
        assert pumps_of(tb.app)[0].in_flight == 1
        leave.set()
        await tb.settle()
        assert ((await jobs.get(one)).state, tb.published("results")) == ("cancelled", [])


@pytest.mark.long
async def test_children_report_fan_out_and_are_killed():
    async with TestApp(service.app) as tb:
        jobs = SyncApp(service.app).jobs
        parts = await asyncio.to_thread(jobs.result, await tb.publish("documents", 3), str)
        assert await asyncio.to_thread(jobs.result, parts, list[int]) == [0, 2, 4]
        late = await tb.publish("documents", 0)
        await tb.settle()
        assert (await asyncio.to_thread(jobs.get, late)).progress is None
        endless = await tb.publish("pages", -1)

        async def reported():
            return (await asyncio.to_thread(jobs.get, endless)).progress

        pid = (await eventually(reported))["pid"]
        assert await asyncio.to_thread(jobs.cancel, endless)
        await tb.settle()
        with pytest.raises(ProcessLookupError):
            os.kill(pid, 0)


@pytest.mark.parametrize("order", [None, "key"])
async def test_each_element_of_a_batch_has_its_own_end(order):
    calls = []

    @subscriber("q", batch=Batch(10, wait=0.05), ordered_by=order, attempts=1)
    async def work(numbers: list[int]) -> None:
        calls.extend(numbers)
        if 4 in numbers:
            await for_ever()
        if 3 in numbers:
            raise PartialFailure({numbers.index(3): ValueError("three")})

    jobs = Jobs("q")
    app = App(work, broker="memory://", components=[jobs])
    async with app.running():
        await app.pause(work)
        ids = await app.publish_many("q", [0, 1, "two", 3, 4, 5], key="k")
        await jobs.cancel(ids[1])
        await app.resume(work)
        await eventually(lambda: 4 in calls)
        await jobs.cancel(ids[4])
        states = ["done", "cancelled", "dead", "dead", "cancelled", "done"]
        ended = [await reaches(jobs, one, state) for one, state in zip(ids, states, strict=True)]
    assert (1 in calls, calls.count(4), ended[5].attempt) == (False, 1, 1)


async def test_a_repeated_delivery_gets_the_same_end():
    calls = []

    @subscriber("q", workers=3)
    async def work(number: int) -> int:
        calls.append(number)
        await asyncio.sleep(0)
        if number:
            raise DeadLetter("no")
        return len(calls)

    jobs = Jobs("q")
    async with TestApp(App(work, components=[jobs])) as tb:
        for number in (0, 1):
            await asyncio.gather(*[tb.app.publish("q", number, message_id=f"id{number}") for _ in range(3)])
            await tb.advance(1)
        assert (calls, await jobs.result("id0", int)) == ([0, 1], 1)
        assert len(await (await Administration.of(tb.app.connection()).dead_letters("q.dead")).list()) == 3, (
            "none is dropped"
        )


@pytest.mark.parametrize(
    ("result", "error"), [("x" * 2**20, "at most 1048576"), (object(), "cannot be encoded")], ids="12"
)
async def test_a_result_that_cannot_be_stored_fails_its_job(result, error):
    @subscriber("q")
    async def work(number: int, progress: Progress):
        with pytest.raises(ValueError, match="at most 4096"):
            progress.report("x" * 5000)
        return result

    jobs = Jobs("q")
    async with TestApp(App(work, components=[jobs])) as tb:
        with pytest.raises(JobFailed, match=f"is dead: .*{error}"):
            await jobs.result(await tb.publish("q", 1), str)


async def test_expired_and_discarded_jobs():
    @subscriber("q", attempts=1, dead_letter=None)
    async def work(number: int) -> None:
        raise ValueError("no paper")

    jobs = Jobs("q")
    async with TestApp(App(work, components=[jobs]), raise_errors=False) as tb:
        await tb.app.pause(work)
        late = await jobs.publish_all("q", [1], then="merge", expires=5)
        failing = await tb.publish("q", 1)
        await tb.advance(6)
        await tb.app.resume(work)
        await tb.settle()
        assert (await jobs.get(late)).members == {"expired": 1}
        assert len(tb.published("merge")) == 1
        assert "no paper" in (await reaches(jobs, failing, "dropped")).error


async def test_the_end_is_stored_before_the_acknowledgement_and_an_outage_uses_no_attempt(monkeypatch):
    away, calls = {"read"}, []
    for method in ("read", "put", "add"):
        real = getattr(MemoryRecords, method)

        async def failing(self, rows, method=method, real=real):
            if method in away and rows[0] != " run ":
                raise BrokerUnavailable("away")
            return await real(self, rows)

        monkeypatch.setattr(MemoryRecords, method, failing)

    @subscriber("q", attempts=1)
    async def work(number: int) -> int:
        calls.append(number)
        return number

    jobs = Jobs("q")
    app = App(work, broker="memory://", components=[jobs])
    async with app.running():
        (pump,), one = pumps_of(app), await app.publish("q", 7)
        await eventually(lambda: pump.counters.released)
        assert (calls, app.health().ok) == ([], False)
        away.symmetric_difference_update({"read", "put"})
        await eventually(lambda: "settling" in pump.troubles)
        assert (calls, pump.counters.acked) == ([7], 0)
        away.clear()
        assert await jobs.result(one, int) == 7
        away.add("add")
        with pytest.raises(OutcomeUnknown, match="its record may be missing"):
            await app.publish("q", 8)


async def test_the_result_is_stored_after_all_middleware_and_before_the_mark_of_an_inbox(monkeypatch):
    states, finish = [], MemoryMarks.finish

    async def note_state():
        states.append((await Ledger.of(app.connection()).get("a")).state)

    async def outside(message, call_next):
        result = await call_next(message)
        await note_state()
        return result

    async def mark(*arguments):
        await note_state()
        return await finish(*arguments)

    monkeypatch.setattr(MemoryMarks, "finish", mark)

    @subscriber("q", middleware=[outside, Inbox()])
    async def work(number: int) -> int:
        return number

    jobs = Jobs("q")
    app = App(work, broker="memory://", components=[jobs])
    async with app.running():
        assert await jobs.result(await app.publish("q", 1, message_id="a"), int) == 1
    assert [state == "done" for state in states] == [False, True]


async def test_a_copy_that_is_left_out_of_a_batch_does_not_end_its_failed_job():
    calls = []

    @subscriber("q", batch=Batch(2, wait=60), middleware=[Inbox()])
    async def work(numbers: list[int]) -> None:
        calls.append(numbers)
        if len(calls) == 1:
            raise OSError("the disk is full")

    jobs = Jobs("q")
    async with TestApp(App(work, components=[jobs]), raise_errors=False) as tb:
        for _ in range(2):
            await tb.app.publish("q", 1, message_id="one")
        await tb.advance(600)
        assert (calls, (await jobs.get("one")).state) == ([[1], [1]], "done")


async def test_a_handler_that_is_not_reported_again_does_not_stay_running(url, monkeypatch):
    @subscriber("q")
    async def work(number: int) -> None:
        await for_ever()

    web, jobs = asker(url, "q")
    async with web.running():
        async with App(work, name="default", broker=url, components=[Jobs("q")], drain_timeout=0.01).running():
            one = await web.publish("q", 1)
            await reaches(jobs, one, "running")
            with monkeypatch.context() as patch:
                patch.setattr(ledger, "REPORT_LEASE", 0.0)
                assert "its process has stopped" in (await reaches(jobs, one, "retrying")).error
        assert (await jobs.get(one)).state == "waiting", "after a drain"


async def test_a_cancelled_job_waits_for_no_limit():
    @subscriber("q", limit=Limit(1, per=3600))
    async def work(number: int) -> None: ...

    jobs = Jobs("q")
    async with TestApp(App(work, components=[jobs])) as tb:
        await tb.app.pause(work)
        await jobs.cancel(await jobs.publish_all("q", range(5), then="merge"))
        wanted = await tb.publish("q", 5)
        await tb.app.resume(work)
        await reaches(jobs, wanted, "done")


async def test_a_tracked_copy_of_a_done_job_is_acknowledged():
    @subscriber("q")
    async def work(number: int) -> None: ...

    jobs, tracked = Jobs("q"), Tracked(names=["q"], in_memory=True)
    app = App(work, broker="memory://", components=[jobs], middleware=[tracked], publish_middleware=[tracked])
    async with app.running():
        for count in (1, 2):
            await app.publish("q", 1, message_id="same")
            await eventually(lambda count=count: pumps_of(app)[0].counters.acked == count)
    async with app.running():
        assert (await TrackedStore.of(app.connection()).tracked().waiting())[0] == 0


async def test_one_group_has_the_records():
    seen = []

    def group(name):
        @subscriber("q", group=name)
        async def work(number: int) -> str:
            seen.append(name)
            return name

        return work

    with pytest.raises(ExceptionGroup, match=r"groups 'a', 'b'.*group='a'"):
        App(group("a"), group("b"), components=[Jobs("q")]).build()
    jobs = Jobs("q", group="b")
    app = App(group("a"), group("b"), broker="memory://groups", components=[jobs])
    other = App(group("c"), broker="memory://groups", components=[Jobs("q")])
    async with app.running(), other.running():
        await other.pause("work")
        one = await app.publish("q", 1)
        assert await jobs.result(one, str) == "b"
        await other.resume("work")
        await eventually(lambda: sorted(seen) == ["a", "b", "c"], message="another service's group loses nothing")


async def plain(number: int) -> None: ...


async def reporting(number: int, progress: Progress) -> None: ...


@pytest.mark.parametrize(
    ("handler", "source", "options", "components", "error"),
    [
        (reporting, "q", {}, [], r"takes Progress.*Jobs\('q'\)"),
        (reporting, "q", {}, [Jobs("other")], "takes Progress"),
        (plain, "q", {}, [Jobs(["q"])], "one by one"),
        (plain, "q", {}, [Jobs("q", keep=60)], "keep=60: a timedelta"),
        (plain, "q", {}, [Jobs("q", store="bd")], "no broker 'bd'"),
        (plain, "q", {}, [Jobs("q", store="cache")], "cannot store the records"),
        (plain, "q", {}, [Jobs("q"), Jobs("r")], "one Jobs"),
        (plain, "q", {"transactional": True}, [Jobs("q", store="db")], "before its record"),
        (plain, QueueTable("q", id="id", leased_until="until"), {}, [Jobs("q")], "message_id="),
    ],
)
def test_mistakes(url, handler, source, options, components, error):
    work = types.FunctionType(handler.__code__, globals())
    work.__annotations__ = handler.__annotations__
    brokers = {"default": url, "db": "memory://", "cache": "redis://127.0.0.1:1"}
    with pytest.raises(ExceptionGroup, match=error):
        App(subscriber(source, **options)(work), name="default", brokers=brokers, components=components).build()


@pytest.mark.slow
@pytest.mark.parametrize(("workers", "kind"), [(1, Jobs), (10, Jobs), (1, Detailed)])
async def test_quick_jobs_share_their_reads_and_writes(url, monkeypatch, workers, kind):
    calls = []
    for method in ("read", "put", "add"):
        real = getattr(SqlRecords, method)

        async def counted(self, rows, method=method, real=real):
            calls.append((method, len(rows)))
            return await real(self, rows)

        monkeypatch.setattr(SqlRecords, method, counted)
    monkeypatch.setattr(SqlRecords, "read_ahead", 3600.0)
    monkeypatch.setattr("streamfw.jobs.keeper.TICK_SECONDS", 3600.0)

    @subscriber("q", workers=workers, prefetch=1000)  # the default depends on the machine's speed
    async def work(number: int) -> int:
        return number

    app = App(work, name="default", broker=url, components=[kind("q")])
    async with app.running():
        await app.publish_many("q", range(1000))
        await eventually(lambda: pumps_of(app)[0].counters.acked == 1000)
        settlements = pumps_of(app)[0].settler.settled_groups
    assert [rows for method, rows in calls if method == "add"] == [1000]
    written = [rows for method, rows in calls if method == "put"]
    assert (sum(written), len(written) <= settlements) == (1000, True)
    assert len(calls) - len(written) < 50


async def test_other_names_cost_no_call():
    async def calls(components):
        @subscriber("q")
        async def work(number: int) -> None: ...

        app = App(work, broker="memory://", components=components, watchdog=None)
        async with app.running():
            with cProfile.Profile() as profile:
                for number in range(500):
                    await app.publish("q", number)
                await eventually(lambda: pumps_of(app)[0].counters.acked == 500)
        counts = pstats.Stats(profile).stats.items()
        return {
            name: round(count / 500) for (file, _, name), (count, *_) in counts if "streamfw" in file and count >= 250
        }

    assert await calls([Jobs("other")]) == await calls([]) != {}


async def test_a_retry_in_the_process_is_recorded():
    @subscriber("q", ordered_by="key")
    async def work(number: int) -> Retry:
        return Retry(3600)

    jobs = Jobs("q")
    async with TestApp(App(work, components=[jobs])) as tb:
        one = await tb.publish("q", 1, key="k")
        await tb.settle()
        assert (await jobs.get(one)).state == "retrying"


def doubling(**options):
    seen = []

    @subscriber("q", expired=DeadLetter)
    async def work(number: int) -> int:
        seen.append(number)
        return 2 * number

    jobs = Jobs("q", "other")
    return App(work, components=[jobs], **options), jobs, seen


@pytest.mark.parametrize("store", ["memory://", "sqlite:///{}/q.db?synchronous=normal"])
async def test_a_unique_job_that_the_broker_discards_after_the_relay_ends(store, tmp_path):
    app, jobs, seen = doubling(brokers={"default": "memory://", "db": store.format(tmp_path)}, store="db")
    async with app.running():
        await app.pause("work")
        first = await app.publish_unique("q", 1, "u")
        second = await app.publish_unique("q", 2, "u", if_waiting="replace")
        await reaches(jobs, first.message_id, "cancelled")
        await app.forward([Outgoing(name="q", body=b"2", message_id=second.message_id, unique=Unique("u", "keep"))])

        async def discarded():  # the store itself keeps the second one while the relay has it
            third = await app.publish_unique("q", 3, "u", delay=0.01)
            return third.how == "new" and await reaches(jobs, third.message_id, "cancelled")

        await eventually(discarded)
        await app.resume("work")
        assert (await jobs.result(second.message_id, int), seen) == (4, [2])


@pytest.mark.parametrize("if_waiting", ["keep", "replace"])
async def test_the_relay_of_an_app_without_jobs_ends_a_discarded_job(if_waiting, tmp_path, monkeypatch):
    brokers = {name: f"sqlite:///{tmp_path}/{name}.db?synchronous=normal" for name in ("default", "db")}
    jobs, other = Jobs("q"), App(name="other", brokers=brokers, store="db", outbox="db")
    other.build()
    monkeypatch.setenv("STREAMFW_SUBSCRIBERS__RELAY_DEFAULT__ENABLED", "false")
    async with other.running(), App(name="web", brokers=brokers, store="db", components=[jobs]).running() as web:
        first = await web.publish_unique("q", 1, "u")
        with closing(sqlite3.connect(tmp_path / "db.db", timeout=60)) as connection, connection:
            connection.execute("begin immediate")
            second = await web.publish_unique("q", 2, "u", if_waiting=if_waiting, using=connection)
        discarded, stays = (second, first) if if_waiting == "keep" else (first, second)
        await reaches(jobs, discarded.message_id, "cancelled")
        assert (await jobs.get(stays.message_id)).state == "waiting"


async def test_a_cancelled_job_does_not_hold_its_key_against_the_relay():
    app, jobs, seen = doubling(brokers={"default": "memory://", "db": "memory://"}, store="db")
    async with app.running():
        await app.pause("work")
        await jobs.cancel((await app.publish_unique("q", 1, "u")).message_id)
        again = Outgoing(name="q", body=b"2", message_id="again", unique=Unique("u"))
        assert (await app.forward([again]), again.unique.placed.how) == ([None], "replaced")
        await app.resume("work")
        await eventually(lambda: seen == [2])


async def test_a_requeue_does_not_run_a_cancelled_job():
    app, jobs, seen = doubling()
    async with TestApp(app, raise_errors=False) as tb:
        await app.pause("work")
        id = await app.publish("q", 1, expires=1)
        await jobs.cancel(id)
        await tb.advance(2)
        await app.resume("work")
        await tb.settle()
        assert await (await Administration.of(app.connection()).dead_letters("q.dead")).requeue() == 1
        await tb.settle()
        assert ((await jobs.get(id)).state, seen) == ("cancelled", [])


async def test_an_id_that_is_used_again():
    """python-arq/arq#485, #394."""
    app, jobs, seen = doubling(broker="memory://")
    async with app.running():
        assert not await jobs.cancel("x")
        await app.publish("q", 1, message_id="x", delay=3600)
        await app.forward([Outgoing(name="other", body=b"1", message_id="x", delay=3600)])  # as another program could
        assert await app.cancel("other", message_id="x")
        assert (await jobs.get("x")).state == "waiting"
        assert await app.cancel("q", message_id="x")
        with pytest.raises(Duplicate, match="has ended as 'cancelled'"):
            await app.publish("q", 2, message_id="x")
        assert not seen


@pytest.mark.parametrize("batch", [None, Batch(1)])
async def test_a_job_expires_while_its_record_is_read(batch, monkeypatch):
    async def slow(records, keys, read=MemoryRecords.read):
        await asyncio.sleep(2)
        return await read(records, keys)

    @subscriber("q", batch=batch)
    async def work(bodies: list[list[int]]) -> None: ...

    jobs = Jobs("q")
    async with TestApp(App(work, components=[jobs])) as tb:
        monkeypatch.setattr(MemoryRecords, "read", slow)
        id = await tb.publish("q", [], expires=1)
        await tb.advance(3)
        monkeypatch.undo()
        assert (await jobs.get(id)).state == "expired"


async def test_the_attempt_of_a_foreign_message_fits_into_every_store(monkeypatch):
    def forged(delivery, key=recorder._job_key):
        delivery.attempt = 10**10  # any producer can write that into an entry on Redis
        return key(delivery)

    monkeypatch.setattr(recorder, "_job_key", forged)
    app, jobs, _ = doubling(broker="memory://")
    async with app.running():
        assert (await reaches(jobs, await app.publish("q", 1), "done")).attempt == 2**31 - 1
