"""A message whose lock is taken stays a waiting row. The locks are those of Django's tasks."""

import asyncio

import pytest

from streamfw import App, Limit, Message, subscriber
from streamfw.administration.unstarted import read_blocked_by_key
from streamfw.contracts.administration import Administration
from streamfw.contracts.limits import NamedLimit
from streamfw.observe.diagnosis import SLOW_CLAUSE_START
from tests.helpers import eventually, pumps_of

LOCKS = NamedLimit(1, by="key", shared=True, name="locks")


@pytest.fixture(params=["sqlite", "postgres", pytest.param("mysql", marks=pytest.mark.repetition)])
def url(request, tmp_path, migrated):
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path}/q.db?synchronous=normal&lease=6000"
    if request.param == "postgres":
        return f"{request.getfixturevalue('database').dsn}&lease=6000"
    return f"{request.getfixturevalue('mysql').url}?lease=6000"


class Work:
    """Handlers of the queues a and b. The message "hold" runs until `free` is set, and "again" repeats until then."""

    def __init__(self, url):
        self.url = url
        self.begun = []
        self.attempts = set()
        self.free = asyncio.Event()

    def running(self, limit=LOCKS, **options):
        @subscriber("a", workers=3, limit=limit, **options)
        @subscriber("b", workers=3, limit=limit, **options)
        async def work(name: str | int, message: Message) -> None:
            self.begun.append(name)
            self.attempts.add(message.attempt)
            if name == "hold":
                await self.free.wait()
            if name == "again" and not self.free.is_set():
                await app.publish(message.name, name, key=message.key)

        app = App(work, name="default", broker=self.url)
        return app.running()

    async def begin(self, app, queue, name, **options):
        await app.publish(queue, name, **options)
        await eventually(lambda: name in self.begun)


@pytest.fixture
def work(url):
    return Work(url)


def pump_of(app, queue):
    return next(pump for pump in pumps_of(app) if pump.plan.subscription.name == queue)


async def status_of(app, queue):
    await eventually(lambda: not pump_of(app, queue).settler.is_busy)
    queues = await Administration.of(app.connection()).queues([pump_of(app, queue).plan.subscription])
    return next(one for one in queues if one.name == queue)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("unique", [False, True])
@pytest.mark.parametrize("queue", ["a", "b"])
async def test_waiters_stay_rows_with_an_age_and_a_place(work, queue, unique):
    async with work.running() as app:
        await work.begin(app, "a", "hold", key="k")
        for number in range(10):
            if unique:
                await app.publish_unique(queue, number, str(number), key="k")
            else:
                await app.publish(queue, number, key="k")
        await app.publish(queue, "urgent", key="k", priority=-1)
        await work.begin(app, queue, "other lock", key="other")
        await work.begin(app, queue, "no lock")
        status = await status_of(app, queue)
        due = await pump_of(app, queue).source.due_messages()
        diagnosis = pump_of(app, queue).diagnose()
        work.free.set()

        assert (status.waiting, status.delayed, status.in_work) == (11, 0, int(queue == "a"))
        assert status.oldest > 0
        assert not due, "a wait for a lock is no stall"
        reason = diagnosis.reason.partition(SLOW_CLAUSE_START)[0]  # on a slow machine, it also names the holder
        assert (diagnosis.state, reason) == ("limited", "messages wait for the lock 'k'")
        await eventually(lambda: len(work.begun) == 14)
        assert work.begun[3:] == ["urgent", *range(10)]
        assert sum(pump.counters.fetched for pump in pumps_of(app)) == 14
        assert work.attempts == {1}


@pytest.mark.sampled
@pytest.mark.parametrize("is_idle", [False, True])
async def test_a_claim_takes_one_waiter_of_a_free_lock(work, is_idle):
    async with work.running() if is_idle else App(broker=work.url).running() as first:
        if is_idle:
            await work.begin(first, "a", "no lock")
        await first.publish_many("a", ["hold", *range(20)], key_of=lambda _: "k")
        await eventually(lambda: not is_idle or "hold" in work.begun)
        async with work.running() as app:
            await eventually(lambda: "hold" in work.begun)
            status = await status_of(app, "a")
            work.free.set()

            assert (status.waiting, status.in_work) == (20, 1)
            await eventually(lambda: 19 in work.begun)
    assert work.begun[-20:] == list(range(20))
    assert work.attempts == {1}


async def test_messages_behind_and_among_many_waiters_begin(work):
    async with work.running() as app:
        await work.begin(app, "b", "hold", key="k")
        await app.publish_many("a", range(600), key_of=lambda _: "k")
        await app.publish("a", "among", delay=1)
        await app.publish_many("a", range(600), key_of=lambda _: "k")
        await work.begin(app, "a", "behind", key="other")
        await work.begin(app, "a", "lower", priority=1)
        await work.begin(app, "a", "higher", priority=-1)
        await eventually(lambda: "among" in work.begun)
        fetched = pump_of(app, "a").counters.fetched
        work.free.set()
    assert fetched == 4


@pytest.mark.slow
async def test_a_busy_queue_does_not_keep_a_lock_from_another(work):
    async with work.running() as app:
        await work.begin(app, "a", "again", key="k")
        await work.begin(app, "b", "waiter", key="k")
        work.free.set()


async def test_a_message_goes_back_if_its_lock_was_taken_while_it_waited_for_a_worker(url):
    first, second = Work(url), Work(url)

    @subscriber("c", limit=LOCKS, prefetch=5)
    async def single(name: str, message: Message) -> None:
        first.begun.append((name, message.attempt))
        await first.free.wait()

    async with second.running() as other:
        await other.publish_many("c", ["busy", "k"], key_of=str)
        async with App(single, name="default", broker=url).running() as app:
            pump = pump_of(app, "c")
            await eventually(lambda: pump.counters.fetched == 2)
            await second.begin(other, "a", "hold", key="k")
            first.free.set()
            await eventually(lambda: pump.lanes.held or not pump.in_flight)
            status = await status_of(app, "c")
            second.free.set()

            assert (status.waiting, status.delayed, status.in_work) == (1, 0, 0)
            await eventually(lambda: first.begun == [("busy", 1), ("k", 1)])


@pytest.mark.postgres
async def test_on_postgres_an_urgent_backlog_with_locks_keeps_no_priority_out(database, migrated):
    work = Work(database.dsn)
    async with App(broker=work.url).running() as app:
        await app.publish_many("a", range(300), key_of=str)
        await app.publish("a", "lower", key="k", priority=1)
    async with work.running(prefetch=3):
        await eventually(lambda: "lower" in work.begun)
    assert work.begun.index("lower") < 200


async def test_messages_beyond_a_limit_by_key_count_as_not_started(work):
    async with work.running(Limit(2, by="key", shared=False), prefetch=20) as app:
        await app.publish_many("a", ["hold"] * 7, key_of=lambda _: "k")
        pump = pump_of(app, "a")
        await eventually(lambda: len(work.begun) == 2 and pump.counters.fetched == 7)
        behind = await read_blocked_by_key(app.connection(), await status_of(app, "a"), pump.plan.subscription)
        work.free.set()
    assert behind.number == 5
    assert behind.due < float("inf")


@pytest.mark.long
@pytest.mark.parametrize("prefetch", [1, 2])
async def test_a_queue_whose_worker_was_busy_at_its_turn_gets_the_lock(url, prefetch):
    """Each plain message ends just after the other queue has taken the lock again."""
    begun = []
    taken = asyncio.Event()

    @subscriber("rival", limit=LOCKS)
    async def rival(number: int) -> None:
        taken.set()
        await asyncio.sleep(0.3)

    @subscriber("busy", limit=LOCKS, prefetch=prefetch)
    async def busy(name: str) -> None:
        begun.append(name)
        if name == "plain" and begun.count("urgent") < 3:
            await asyncio.sleep(1)
            taken.clear()
            await taken.wait()

    async with App(rival, busy, name="default", broker=url).running() as app:
        await app.publish_many("rival", range(2000), key_of=lambda _: "k")
        await app.publish_many("busy", ["plain"] * 20)
        await eventually(lambda: begun)
        await app.publish_many("busy", ["urgent"] * 3, key_of=lambda _: "k", priority=-1)
        while begun[:15].count("urgent") < 3 and len(begun) < 15:
            await eventually(lambda count=len(begun): len(begun) > count)
    assert begun[:15].count("urgent") == 3, begun


@pytest.mark.parametrize("url", ["sqlite"], indirect=True)
async def test_no_turn_is_owed_for_a_waiter_that_has_gone(url, monkeypatch):
    monkeypatch.setattr("streamfw.engine.limits.locks._TURN_TIMEOUT", 6000)
    begun = []
    ends = asyncio.Queue()

    @subscriber("a", workers=1, limit=LOCKS)
    @subscriber("b", workers=1, limit=LOCKS)
    async def work(name: str) -> None:
        begun.append(name)
        if name.startswith("hold"):
            await ends.get()

    async def begin(queue, name, **options):
        await app.publish(queue, name, **options)
        await eventually(lambda: name in begun)

    async with App(work, name="default", broker=url, drain_timeout=0.1).running() as app:
        limiter = pump_of(app, "b").plan.limiter
        await begin("a", "hold", key="k")
        waiter = await app.publish("b", "cancelled", key="k")
        await begin("b", "plain")
        await eventually(lambda: app.cancel("b", message_id=waiter))
        await begin("b", "plain again")
        ends.put_nowait(None)
        await eventually(lambda: all(wait.was_granted for wait in limiter._waits.values()))

        await begin("a", "hold again", key="k")
        await app.publish("b", "waiter", key="k")
        await begin("b", "passes")
        assert "waiter" not in begun
