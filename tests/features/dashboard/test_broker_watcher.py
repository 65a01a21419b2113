"""The dashboard of each real broker, apart from its app, over HTTP."""

import asyncio
from datetime import timedelta
from uuid import uuid4

import pytest

from streamfw import App, every, subscriber
from streamfw.administration import Administration
from streamfw.memory import MemoryBroker
from streamfw.observe.http.server import SingleProcess, serving
from streamfw_postgres import Queue
from tests.helpers import eventually

from .kit import TOKEN, fail, letters_of, links_of, shop, text_of, visiting

KAFKA = "?create_topics=true&partitions=2&session_timeout=6&commit_every=0.05"


@pytest.fixture(params=["database", "kafka", "rabbit", "own_redis", "own_nats", "mysql", "sqlite"])
def url(request, tmp_path):
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path}/shop.db"
    server = request.getfixturevalue(request.param)
    if request.param == "database":
        return f"{server.dsn}&auto_migrate=true"
    return server.url + {"kafka": KAFKA, "mysql": "?auto_migrate=true"}.get(request.param, "")


@pytest.mark.long
@pytest.mark.cases("repetition", url="rabbit")
async def test_an_operator_finds_requeues_purges_and_pauses(url):
    name = f"orders-{uuid4().hex[:8]}"
    app, dead = shop(url, name, group=name), f"{name}.dead"
    with serving("127.0.0.1:0", SingleProcess(app, asyncio.get_running_loop()), TOKEN) as port:
        async with app.running(), visiting(shop(url, name, group=name), processes=[str(port)], interval=0.5) as visitor:
            await fail(app, "no stock", "no stock", "no card", name=name)
            await visitor.sees("/", f"3 dead letters in {dead}")
            await visitor.sees(
                f"/letters?name={dead}", "At tests/features/dashboard/kit.py:", "raise ValueError(order)"
            )
            await visitor.sees("/service", name, "ship")
            if url.startswith("kafka"):
                await visitor.sees("/brokers", "Lag by partition", name)

            app.failing.clear()
            await visitor.sign_in()
            page = await visitor.confirmation("Retry", dead)
            assert app.broker().describe() in text_of(page)
            assert "2 dead letters retried" in text_of(await visitor.submit(page, "requeue"))
            await eventually(lambda: app.handled == ["no stock", "no stock"])
            page = await visitor.submit(await visitor.confirmation("Delete", dead), "purge")
            assert "1 dead letter deleted" in text_of(page)
            assert not await letters_of(app, dead)

            await visitor.submit(await visitor.sees("/subscribers", "idle"), "pause")
            await eventually(lambda: app.snapshot().subscribers[0].paused)
            await app.publish(name, "later")
            await visitor.sees(f"/queue?name={name}&group={name}", "Waiting 1 ")
            shown = "may count towards their delivery limit" if url.startswith("amqp") else '"later"'
            await visitor.sees(f"/waiting?name={name}&group={name}", shown)
            await visitor.submit(await visitor.sees("/subscribers", "is paused"), "resume")
            await eventually(lambda: "later" in app.handled)


@pytest.mark.slow
@pytest.mark.postgres
async def test_what_postgres_adds(database, migrated):
    handled = []

    @subscriber(Queue("orders", history=timedelta(days=1)))
    async def ship(order: str) -> None:
        handled.append(order)

    @every(hours=1)
    async def report() -> None: ...

    app = App(ship, report, name="shop", brokers={"default": database.dsn, "events": MemoryBroker()}, outbox="default")
    async with app.running(), visiting(app) as visitor:
        await visitor.sign_in()
        await app.publish("orders", "tea", message_id="first")
        page = await visitor.sees("/queue?name=orders&group=shop", "Trend")
        await visitor.sees(f"{links_of(page, 'History')[0]}&id=first", "first shop done")
        assert (await visitor.get("/history?name=orders&id=%00")).status_code in (200, 503)
        await visitor.sees("/brokers", "Replication slots", "Outbox", "outbox.events")
        await visitor.sees("/schedules", "every 1 h", "in 5")

        await visitor.submit(page, "pause")
        assert [one.name for one in await Administration.of(app.connection()).queues() if one.paused] == ["orders"]
        await app.publish("orders", "milk")
        await visitor.submit(await visitor.sees("/queue?name=orders&group=shop", "is paused"), "resume")
        await eventually(lambda: handled == ["tea", "milk"])


@pytest.mark.redis
async def test_a_broker_goes_away_and_comes_back(own_redis):
    app = shop(own_redis.url)
    async with app.running():
        await fail(app, "no stock")
    async with visiting(app.broker()) as visitor:
        await visitor.sees("/", "1 dead letter in")
        await asyncio.to_thread(own_redis.kill)
        await visitor.sees("/", "cannot be read", "keeps trying", "unknown")
        assert (await visitor.get("/letters?name=orders.dead")).status_code == 503
        await asyncio.to_thread(own_redis.start)
        await visitor.sees("/", "1 problem 1 queue")


@pytest.mark.postgres
async def test_no_page_has_the_password(database):
    app = shop(f"postgres://nobody:hunter2@127.0.0.1:{database.port}/none?password=hunter2")
    async with visiting(app) as visitor:
        await visitor.sees("/", "cannot be read", "The broker is unreachable")
        for path in ("", "brokers", "service", "dead", "letters?name=orders.dead", "queue?name=orders", "history"):
            page = await visitor.get(f"/{path}")
            assert "nobody@" in page.text or path == "dead"
            assert "hunter2" not in page.text and TOKEN not in page.text


async def test_a_missing_file_is_not_created(tmp_path):
    async with visiting(shop(f"sqlite:///{tmp_path}/typo.db")) as visitor:
        await visitor.sees("/", "there is no database at")
    assert not list(tmp_path.iterdir())
