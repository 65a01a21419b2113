"""A job whose record was read ahead starts without a wait, but only if that record lets it start."""

import asyncio

import pytest

from streamfw import App, subscriber
from streamfw.brokerkit.sql.jobs import SqlRecords
from streamfw.jobs import Jobs
from streamfw.jobs.recorder import JobRecorder
from tests.helpers import eventually, pumps_of

from .kit import Detailed, store_url

AFTER_THE_FIRST_COPY = -1  # its handler waits until the two messages before it are settled


@pytest.fixture
def url(request):
    return store_url("sqlite", request)


@pytest.fixture
def waited(monkeypatch):
    """The ids of the messages that have taken the way that may wait. Reads stay valid."""
    ids = []
    admit = JobRecorder._admit

    def counted(self, deliveries, *arguments):
        ids.extend(delivery.message_id for delivery in deliveries)
        return admit(self, deliveries, *arguments)

    monkeypatch.setattr(JobRecorder, "_admit", counted)
    monkeypatch.setattr(SqlRecords, "read_ahead", 3600.0)
    return ids


async def handled(url, jobs, count):
    """Run a subscriber until it has ended `count` messages, and return what its handler got."""
    numbers = []

    @subscriber("q", prefetch=100)
    async def work(number: int) -> int:
        numbers.append(number)
        if number == AFTER_THE_FIRST_COPY:
            await eventually(lambda: pumps_of(app)[0].counters.acked == 2)
        return number

    app = App(work, name="default", broker=url, components=[jobs])
    async with app.running():
        counters = pumps_of(app)[0].counters
        await eventually(lambda: counters.acked + counters.dropped == count)
    return numbers


@pytest.mark.parametrize("kind", [Jobs, Detailed])
async def test_an_open_job_starts_at_once_and_a_cancelled_one_never(url, waited, kind, monkeypatch):
    jobs = kind("q")
    async with App(broker=url, components=[jobs]).running() as web:
        ids = await web.publish_many("q", range(4))
        with monkeypatch.context() as patch:
            patch.setattr(SqlRecords, "read_ahead", 0.0)  # a cancellation waits that long
            await jobs.cancel(ids[2])
        assert await handled(url, kind("q"), 4) == [0, 1, 3]
        assert waited == [ids[0], ids[2]]
        assert await asyncio.gather(jobs.result(ids[1], int), jobs.result(ids[3], int)) == [1, 3]


async def test_the_record_of_another_queue_is_left_alone(url, waited):
    jobs = Jobs("other")
    async with App(broker=url, components=[jobs]).running() as web:
        await web.publish("other", 0, message_id="same")
        first = await web.publish("q", 0)
        await web.publish("q", 1, message_id="same")
        assert await handled(url, Jobs("q"), 2) == [0, 1]
        assert waited == [first, "same"]
        assert (await jobs.get("same")).state == "waiting"


async def test_a_read_serves_only_one_copy_of_a_job(url, waited):
    async with App(broker=url, components=[Jobs("q")]).running() as web:
        await web.publish("q", 0)
        await web.publish("q", 1, message_id="same")
        await web.publish("q", AFTER_THE_FIRST_COPY)
        await web.publish("q", 2, message_id="same")
        assert await handled(url, Jobs("q"), 4) == [0, 1, AFTER_THE_FIRST_COPY]
