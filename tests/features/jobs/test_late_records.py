"""The record of a job is written only after the removal of its message has returned."""

import asyncio
import math
import time
from types import SimpleNamespace

import pytest

from streamfw import App, subscriber
from streamfw.administration import Administration
from streamfw.discarding import discard, purge
from streamfw.jobs import Jobs
from streamfw.jobs.sender import JobSender
from streamfw.memory import MemoryBroker
from streamfw.unit_of_work import after_commit
from tests.features.unique.test_unique_expiry import url  # noqa: F401 - a fixture
from tests.helpers import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cases("repetition", url="mysql")]


@pytest.fixture(autouse=True)
def every_record_is_late(monkeypatch):
    monkeypatch.setattr("streamfw.administration.job_records._LATE_RECORD_DELAYS", (0,))
    monkeypatch.setattr("streamfw.jobs.sender.PROMPT_PUBLISH_SECONDS", -math.inf)


class Shop:
    """Its messages are in memory, and its records in a database. Publishes stall until `go_on` is set."""

    def __init__(self, database):
        self.seen = []
        self.sent = asyncio.Event()
        self.go_on = asyncio.Event()

        @subscriber("q")
        async def work(number: int) -> None:
            self.seen.append(number)

        @subscriber("requests", transactional="db")
        async def request(number: int) -> None:
            await after_commit(lambda: self.app.publish("q", number, message_id="id"))

        async def stall(message, call_next):
            answer = await call_next(message)
            if message.name == "q":
                self.sent.set()
                await self.go_on.wait()
            return answer

        self.work = work
        self.jobs = Jobs("q", store="db")
        brokers = {"default": MemoryBroker(), "db": database}
        self.app = App(work, request, brokers=brokers, components=[self.jobs], publish_middleware=[stall])

    async def remove_during(self, publish, remove, *arguments, **options):
        await self.app.pause(self.work)
        publishing = asyncio.create_task(publish)
        await self.sent.wait()
        built = self.app.build()
        (queue,) = (one.subscription for one in built.subscribers if one.subscription.name == "q")
        removed = await remove(self.app.connection(), queue, *arguments, built=built, **options)
        self.go_on.set()
        assert (removed.count, removed.jobs) == (1, 0)
        return await publishing

    async def has_state(self, id, state):
        job = await self.jobs.get(id)
        return job is not None and job.state == state


@pytest.fixture
async def shop(url):  # noqa: F811
    shop = Shop(url)
    async with shop.app.running():
        yield shop


@pytest.mark.sampled
@pytest.mark.parametrize("how", ["publish", "many", "keep", "replace"])
async def test_the_publisher_cancels_the_job(shop, how):
    async def publish():
        if how == "publish":
            return await shop.app.publish("q", 1)
        if how == "many":
            return (await shop.app.publish_many("q", [1]))[0]
        return (await shop.app.publish_unique("q", 1, "key", if_waiting=how)).message_id

    assert await shop.has_state(await shop.remove_during(publish(), purge), "cancelled")
    assert await shop.has_state(await shop.app.publish("q", 2), "waiting")


@pytest.mark.parametrize("url", ["memory", "postgres", "mysql"], indirect=True)  # SQLite has one writer at a time
async def test_a_handler_cancels_the_job_after_its_commit(shop):
    await shop.remove_during(shop.app.publish("requests", 1), purge)
    await eventually(lambda: shop.has_state("id", "cancelled"))


async def test_a_dead_letter_ends_the_job_and_its_requeue_runs(shop):
    await shop.remove_during(shop.app.publish("q", 1, message_id="id"), discard, "id", dead_letter=True)
    assert await shop.has_state("id", "dead")
    letters = await Administration.of(shop.app.connection()).dead_letters("q.dead")
    await letters.requeue()
    await shop.app.resume(shop.work)
    await eventually(lambda: shop.has_state("id", "done"))
    assert shop.seen == [1]


async def test_a_removed_message_without_a_record_can_be_published_again(shop, monkeypatch):
    async def no_record(*arguments): ...

    with monkeypatch.context() as patch:
        patch.setattr(JobSender, "add_published", no_record)
        await shop.remove_during(shop.app.publish("q", 1, message_id="id"), purge)
    a_minute_later = SimpleNamespace(monotonic=lambda: time.monotonic() + 60)
    monkeypatch.setattr("streamfw.engine.publishing.job_recording.time", a_minute_later)
    await shop.app.publish("q", 2, message_id="id")
    assert await shop.has_state("id", "waiting")
