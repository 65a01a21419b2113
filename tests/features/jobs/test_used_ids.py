"""A publish raises `Duplicate` if the id of its job is used up."""

import asyncio
import sqlite3
from contextlib import closing

import pytest

from streamfw import App, DeadLetter, Drop, Message, Publisher, Retry, subscriber
from streamfw.errors import BrokerUnavailable, Duplicate, Unavailable
from streamfw.integrations.sync import SyncApp
from streamfw.jobs import Jobs
from streamfw.memory.jobs import MemoryRecords
from streamfw.message import ERROR
from streamfw.testing import TestApp
from tests.features.jobs.kit import reaches
from tests.features.jobs.test_jobs_in_databases import site  # noqa: F401 - a fixture
from tests.helpers import eventually
from tests.local_brokers import waiting

CALLS = {"publish": ["new"], "publish_many": [["new"]], "publish_unique": ["new", "key"]}


@pytest.mark.slow
@pytest.mark.cases("repetition", site=["postgres beside"])
async def test_each_way_to_publish_refuses_a_used_id(site):  # noqa: F811
    options, connect = site
    seen, refused_in_handler = [], []

    @subscriber("q")
    async def work(act: str) -> None:
        seen.append(act)
        if act in ("dead", "dropped"):
            raise DeadLetter("no") if act == "dead" else Drop

    @subscriber("start", transactional=True)
    async def start(id: str) -> None:
        try:
            await app.publish("q", "new", message_id=id)
        except Duplicate:
            refused_in_handler.append(id)

    jobs = Jobs("q", "other")
    app = App(work, start, name="shop", components=[jobs], **options)
    web = SyncApp(App(name="shop", components=[Jobs("q")], **options))

    def in_own_transaction(method, id):
        with connect() as using:
            with pytest.raises(Duplicate):
                getattr(web, method)("q", *CALLS[method], message_id=id, using=using)
            using.commit()

    async with app.running():
        for state in ("done", "dead", "dropped"):
            await reaches(jobs, await app.publish("q", state, message_id=state), state)
        await jobs.cancel(await app.publish("q", "never", message_id="cancelled", delay=3600))
        await app.publish("other", 1, message_id="foreign")
        used = ["dead", "dropped", "cancelled", "foreign", await jobs.publish_all("q", [], then="merge")]
        for id in used:
            for method, arguments in CALLS.items():
                with pytest.raises(Duplicate, match="give each job its own id"):
                    await getattr(app, method)("q", *arguments, message_id=id)
                await asyncio.to_thread(in_own_transaction, method, id)
            await app.publish("start", id)
        await eventually(lambda: len(refused_in_handler) == len(used))

        await app.publish("q", "repeated", message_id="done")
        await app.publish("other", 1, message_id="foreign")
        await reaches(jobs, await app.publish("q", "last", message_id="unused"), "done")
    assert seen == ["done", "dead", "dropped", "last"]


def test_the_read_does_not_keep_a_transaction_of_sqlite_from_writing(tmp_path):
    """A transaction that has read without the write lock fails at its first write, if another has written since."""
    path = tmp_path / "q.db"

    def write_meanwhile(message, call_next):
        if message.message_id == "mine":
            with closing(sqlite3.connect(path, timeout=0)) as other, pytest.raises(sqlite3.OperationalError):
                other.execute("begin immediate")
        return call_next(message)

    app = App(name="shop", broker=f"sqlite:///{path}", components=[Jobs("q")], publish_middleware=[write_meanwhile])
    with closing(SyncApp(app)) as web, closing(sqlite3.connect(path, timeout=60)) as using:
        web.publish("q", 1)
        using.execute("begin")
        web.publish("q", 2, message_id="mine", using=using)
        using.commit()
        assert web.jobs.get("mine").state == "waiting"


async def test_only_a_given_id_is_read_and_nothing_is_sent_if_that_fails(monkeypatch):
    async def away(self, keys):
        raise BrokerUnavailable("away")

    async with App(broker="memory://", components=[Jobs("q")]).running() as app:
        monkeypatch.setattr(MemoryRecords, "read", away)
        await app.publish("q", 1)
        await app.publish("q", 2, message_id=None)
        await app.publish("no job", 3, message_id="given")
        with pytest.raises(Unavailable, match="cannot be read: away"):
            await app.publish("q", 4, message_id="given")
        assert [message.body for message in await waiting(app, "q")] == [b"1", b"2"]


async def test_a_handler_may_requeue_the_dead_letter_of_a_job():
    @subscriber("q")
    async def work(message: Message) -> None:
        if ERROR not in message.headers:
            raise DeadLetter("no")

    @subscriber("q.dead", group="rescue")
    async def send_back(letter: Message) -> None:
        await app.publish("q", letter.body, headers=letter.headers, message_id=letter.message_id)

    jobs = Jobs("q")
    app = App(work, send_back, components=[jobs])
    async with TestApp(app) as tb:
        id = await tb.publish("q", 1)
        await tb.settle()
        assert (await jobs.get(id)).state == "done"


def test_the_name_of_a_handler_in_jobs_is_refused_unless_it_is_a_queue_too():
    @subscriber("orders")
    async def ship(order: int) -> None: ...

    @subscriber("ship")
    async def load(order: int) -> None: ...

    with pytest.raises(ExceptionGroup, match=r"Jobs\('ship'\) names a handler.*Jobs\('orders'\)"):
        App(ship, broker="memory://", components=[Jobs("ship")]).build()
    App(ship, load, broker="memory://", components=[Jobs("ship")]).build()
    App(ship, broker="memory://", components=[Jobs("ship")], publishers=[Publisher("ship")]).build()


@pytest.mark.sampled
@pytest.mark.parametrize("form", ["async", "def", "task"])
@pytest.mark.parametrize("next_page", [1, 2])
async def test_a_job_cannot_publish_under_its_own_id(local_url, form, next_page):
    errors = []

    async def poll(page: int) -> None:
        try:
            await app.publish("q", next_page, message_id="poll")
        except Duplicate as error:
            errors.append(str(error))

    def in_thread(page: int) -> None:
        SyncApp(app).call(poll, page)

    async def in_task(page: int) -> None:
        await asyncio.gather(poll(page))

    jobs = Jobs("q")
    handler = {"async": poll, "def": in_thread, "task": in_task}[form]
    app = App(subscriber("q")(handler), name="shop", broker=local_url, components=[jobs])
    async with app.running():
        await reaches(jobs, await app.publish("q", 1, message_id="poll"), "done")
    assert len(errors) == 1
    assert "the job which publishes it" in errors[0]


async def test_a_parent_repeats_its_publish_while_its_child_runs():
    child_runs, has_repeated = asyncio.Event(), asyncio.Event()

    @subscriber("q", workers=2)
    async def work(role: str, message: Message) -> None:
        if role == "child":
            child_runs.set()
            await has_repeated.wait()
            return
        await app.publish("q", "child", message_id="child")
        if message.attempt == 1:
            await child_runs.wait()
            raise Retry(after=0)
        has_repeated.set()

    jobs = Jobs("q")
    app = App(work, broker="memory://", components=[jobs])
    async with app.running():
        await reaches(jobs, await app.publish("q", "parent"), "done")
        await reaches(jobs, "child", "done")


async def test_a_request_refuses_the_id_of_an_ended_job(local_url):
    @subscriber("q")
    async def double(number: int) -> int:
        return number * 2

    jobs = Jobs("q")
    async with App(double, name="shop", broker=local_url, components=[jobs]).running() as app:
        assert await app.request("q", 1, int, message_id="done") == 2
        await reaches(jobs, "done", "done")
        await jobs.cancel(await app.publish("q", 1, message_id="cancelled", delay=3600))
        for id in ("done", "cancelled"):
            with pytest.raises(Duplicate, match=f"has ended as '{id}'"):
                await app.request("q", 1, int, message_id=id, timeout=2)


@pytest.mark.parametrize("method", CALLS)
async def test_an_id_from_publish_middleware_is_checked_too(local_url, method):
    seen = []

    async def name_by_order(message, call_next):
        message.message_id = "order-1"
        await call_next(message)

    @subscriber("q")
    async def work(act: str) -> None:
        seen.append(act)
        raise DeadLetter("no")

    @subscriber("plain")
    async def plain(act: str) -> None:
        seen.append(act)

    jobs = Jobs("q")
    app = App(work, plain, name="shop", broker=local_url, components=[jobs], publish_middleware=[name_by_order])
    async with app.running():
        await reaches(jobs, await app.publish("q", "first"), "dead")
        with pytest.raises(Duplicate, match="has ended as 'dead'"):
            await getattr(app, method)("q", *CALLS[method])
        await app.publish("plain", "no job")
        await eventually(lambda: "no job" in seen)
    assert seen == ["first", "no job"]
