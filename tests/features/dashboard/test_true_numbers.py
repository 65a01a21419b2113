"""Each number and state of the dashboard is true, also right after an action."""

import asyncio
import re
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from streamfw import App, subscriber
from streamfw.app import AppHealth
from streamfw.contracts.administration import Administration
from streamfw.dashboard.rates import Rates
from streamfw.jobs import Jobs
from streamfw.jobs.records import ROUND_HEADER
from streamfw.jobs.requeues import with_job_reopening
from streamfw.message import Message
from streamfw.observe.diagnosis import Diagnosis
from streamfw.observe.http.activity import Activity, SubscriberActivity
from streamfw.observe.http.reports import Report
from tests.core.kept_broker import runner
from tests.helpers import eventually

from .kit import fail, links_of, shop, text_of, visiting, workshop


@pytest.fixture
def url(tmp_path):
    return f"sqlite:///{tmp_path}/shop.db"


async def backlogs(app, name="parts"):
    queues = await Administration.of(app.connection()).queues()
    return {queue.group: queue.waiting + queue.delayed for queue in queues if queue.name == name}


async def test_dead_letters_of_earlier_processes_count(url):
    async with shop(url).running() as earlier:
        await fail(earlier, "!a", "!b", "!c")
    async with shop(url).running() as app, visiting(app) as visitor:
        await visitor.sees("/", "3 dead letters")
        page = await visitor.get("/subscribers")
        assert re.search(r'data-label="Dead letters"><a [^>]*>3</a>', page.text)


async def test_waiting_messages_without_a_worker_are_a_problem(url):
    async with shop(url).running():
        pass
    async with App(broker=url).running() as publisher, visiting(shop(url)) as visitor:
        await visitor.sees("/", "Nothing is wrong")
        await publisher.publish_many("orders", ["tea"] * 50)
        await visitor.sees("/", "1 problem", "orders (shop) has no known worker", "50 messages waiting")
    _, out, _ = await asyncio.to_thread(runner(), "status", "--broker", url)
    assert "orders (shop) has no known worker" in out


@pytest.mark.slow
async def test_a_subscriber_without_a_worker_is_resumed(url):
    await shop(url).create_groups()
    assert (await asyncio.to_thread(runner(), "pause", "orders", "--broker", url))[0] == 0
    async with visiting(shop(url)) as visitor:
        page = await visitor.sees("/subscribers", "paused", "Resume")
        await visitor.submit(page, "resume")
        await visitor.sees("/", "Nothing is wrong")


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("path", ["/subscribers", "/queue?name=orders&group=shop"])
async def test_the_page_after_a_resume_shows_no_pause(url, path, monkeypatch):
    monkeypatch.setattr("streamfw.dashboard.pausing._REPORT_WAIT_SECONDS", 60.0)
    async with shop(url).running(), visiting(shop(url)) as visitor:  # it knows the process only from the database
        await visitor.sees("/subscribers", "Pause")
        await visitor.submit(await visitor.sees(path, "Pause"), "pause")
        page = await visitor.submit(await visitor.sees(path, "paused", "Resume"), "resume")
        assert "paused" not in text_of(page)


async def test_a_paused_subscriber_reports_its_counters(app):
    await app.publish("orders", "tea")
    await eventually(lambda: app.snapshot().subscribers[0].counters["acked"] == 1)
    await app.pause(app.snapshot().subscribers[0].handler)
    assert app.snapshot().subscribers[0].counters["acked"] == 1


def report(uptime, acked, is_stored):
    rate = 0.0 if is_stored else None  # the burst is over
    counters = {} if acked is None else {"fetched": acked, "acked": acked}
    activity = SubscriberActivity(
        handler="ship",
        broker="default",
        name="orders",
        group="shop",
        paused=acked is None,
        counters=counters,
        gauges={},
        longest=0.0,
        diagnosis=Diagnosis("working", ""),
        durations=(),
        handled_rate=rate,
        failed_rate=rate,
    )
    return Report(1, True, AppHealth(True, {}), [], Activity((activity,), run_id="run", uptime=uptime))


@pytest.mark.parametrize("is_stored", [False, True])
@pytest.mark.parametrize(
    "polls",  # the time of each poll, and the uptime and counter of the report that it has found
    [
        pytest.param([(0, 100, 7), (30, 130, 3007), (60, 160, 3007)], id="between two reports"),
        pytest.param([(0, 100, 7), (2, 102, None), (4, 104, 3007), (6, 104, 3007), (8, 104, 3007)], id="resumed"),
        pytest.param([(0,), (2,), (4, 1, 3000), (6, 1, 3000), (8, 1, 3000)], id="new process"),
        pytest.param([(0, 100, 7), (2,), (4, 104, 3007), (6, 104, 3007)], id="missed report"),
        pytest.param([(0, 100, 7), (1, 105, 3007), (2,)], id="ended process"),
    ],
)
def test_the_chart_counts_each_message_once(polls, is_stored):
    rates = Rates()
    for at, *found in polls:
        rates.add(float(at), {"host": [report(*found, is_stored)] if found else []})
    assert sum(sample.handled for sample in rates.total.steps) == pytest.approx(3000)


@pytest.mark.sampled
@pytest.mark.parametrize("way", ["page", "selection", "command", "command without the app"])
async def test_a_cancelled_job_leaves_only_its_own_group(url, way, monkeypatch):
    @subscriber("parts")
    async def audit(part: str) -> None: ...

    app = workshop(url)
    await app.create_groups()
    expected = {"workshop": 1}
    if way != "command without the app":
        await App(audit, name="audit", broker=url).create_groups()
        expected["audit"] = 3
    monkeypatch.setattr("streamfw.cli.brokers.load_app_to_inspect", lambda path: workshop(url))
    async with App(broker=url, components=[Jobs("parts")]).running() as publisher, visiting(app) as visitor:
        ids = [await publisher.publish("parts", "cog"), await publisher.publish("parts", "cog", delay=600)]
        await publisher.publish("parts", "stays")
        for id in ids:
            if way == "page":
                page = await visitor.get("/jobs", params={"id": id})
                await visitor.submit(await visitor.get(links_of(page, "Cancel the job")[0]), "cancel")
            elif way == "selection":
                await visitor.submit(await visitor.get(f"/selected?do=cancel&id={id}"), "cancel-jobs")
            else:
                options = ("--app", "shop:app") if way == "command" else ("--broker", url)
                assert (await asyncio.to_thread(runner(), "jobs", "cancel", id, *options))[0] == 0
        assert await backlogs(publisher) == expected


async def test_no_group_loses_a_message_if_the_own_one_is_unknown(url):
    @subscriber("parts")
    async def audit(part: str) -> None: ...

    await workshop(url).create_groups()
    await App(audit, name="audit", broker=url).create_groups()
    async with App(broker=url, components=[Jobs("parts")]).running() as publisher:
        id = await publisher.publish("parts", "cog")
        assert (await asyncio.to_thread(runner(), "jobs", "cancel", id, "--broker", url))[0] == 0
        assert await backlogs(publisher) == {"workshop": 1, "audit": 1}


async def test_a_cancelled_set_leaves_its_queue(url):
    async with workshop(url).running() as app, visiting(app) as visitor:
        id = await app.jobs.publish_all("parts", ["a", "b", "c"], then="assemble", delay=600)
        question = await visitor.get(links_of(await visitor.get(f"/jobs?id={id}"), "Cancel the set")[0])
        assert "Cancel this set?" in text_of(question) and await backlogs(app) == {"workshop": 3}
        await visitor.submit(question, "cancel")
        assert await backlogs(app) == {"workshop": 0}


async def test_a_job_whose_letter_has_no_round_is_reopened(url):
    """The dead row of an own table has no header with a round."""
    async with workshop(url).running() as app:
        await fail(app, "!cog", name="parts", message_id="job1")
        await app.pause(app.snapshot().subscribers[0].handler)
        letters = await Administration.of(app.connection()).dead_letters("parts.dead")
        (letter,) = await letters.list()
        headers = {name: value for name, value in letter.headers.items() if name != ROUND_HEADER}
        without_round = SimpleNamespace(
            list=AsyncMock(return_value=[Message(name=letter.name, body=b"", message_id="job1", raw_headers=headers)]),
            requeue=letters.requeue,
        )
        assert await with_job_reopening(without_round, app.connection()).requeue() == 1
        assert (await app.jobs.get("job1")).state == "waiting"


async def test_the_body_of_a_running_or_scheduled_job_is_shown(url):
    async with workshop(url).running() as app, visiting(app) as visitor:
        running = await app.publish("parts", "hold")
        await visitor.sees(f"/jobs?id={running}", f"{running} running", 'Input "hold"')
        scheduled = await app.publish("parts", "later", delay=600)
        await visitor.sees(f"/jobs?id={scheduled}", 'Input "later"')
        await app.jobs.cancel(running)
