"""Other apps, such as that of a web process, under the worker's `TestApp`."""

import asyncio
import sqlite3
import warnings
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext
from functools import partial

import httpx
import pytest
from fastapi import FastAPI

from streamfw import App, Backoff, Publisher, SyncPublisher, subscriber
from streamfw.component import Component
from streamfw.errors import BrokerRefused, NotRunning
from streamfw.integrations.asgi import lifespan
from streamfw.integrations.sync import SyncApp
from streamfw.outbox import Outbox
from streamfw.outbox.relay import Relay
from streamfw.testing import SyncTestApp, TestApp
from tests.helpers import PATIENCE, eventually
from tests.local_brokers import waiting

with warnings.catch_warnings(action="ignore"):  # Starlette asks for httpx2
    from starlette.testclient import TestClient

LONGEST_BLOCK = "streamfw.testing._sandbox._LONGEST_BLOCK"


@subscriber("orders")
async def ship(order: int) -> None: ...


@pytest.fixture
async def worker(tmp_path):
    """The worker's app. Its group exists on the real broker."""
    app = App(ship, name="shop", broker=url_in(tmp_path))
    await app.create_groups()
    return app


def url_in(directory):
    return f"sqlite:///{directory}/shop.db"


async def on_real_broker(directory):
    async with App(broker=url_in(directory)).running() as app:
        return [int(message.body) for message in await waiting(app, "orders", "shop")]


async def in_test_app(tb):
    await tb.settle()
    return [delivery.value for delivery in tb.received(ship)]


async def publish_with_using(publish, directory):
    with closing(sqlite3.connect(directory / "shop.db")) as connection:
        connection.execute("begin")
        await publish(7, using=connection)
        connection.commit()


@pytest.mark.parametrize("way", ["app", "publisher", "using", "publisher with using", "blocking"])
async def test_the_test_app_gets_what_an_endpoint_publishes(worker, tmp_path, monkeypatch, way):
    monkeypatch.setattr(LONGEST_BLOCK, PATIENCE)
    orders = Publisher("orders")
    web = App(name="shop", broker=url_in(tmp_path), publishers=[orders])
    web.build()
    api = FastAPI()

    @api.post("/orders")
    async def order() -> None:
        if way == "app":
            await web.publish("orders", 7)
        elif way == "publisher":
            await orders.publish(7)
        elif way == "using":
            await publish_with_using(partial(web.publish, "orders"), tmp_path)
        elif way == "publisher with using":
            await publish_with_using(orders.publish, tmp_path)
        else:
            await asyncio.to_thread(SyncApp(web).publish, "orders", 7)

    client = httpx.AsyncClient(transport=httpx.ASGITransport(api), base_url="http://test")
    for _ in range(2):
        async with TestApp(worker) as tb:
            await client.post("/orders")
            assert await in_test_app(tb) == [7]
    await client.aclose()
    assert await on_real_broker(tmp_path) == []
    with pytest.raises(NotRunning):
        await web.publish("orders", 8)
    with pytest.raises(NotRunning):
        await orders.publish(8)


def live_config(directory):
    config = directory / "streamfw.toml"
    config.write_text('in_tests = "live"')
    return config


async def test_an_app_that_asks_for_it_keeps_its_broker(worker, tmp_path):
    orders = Publisher("orders")
    web = App(name="shop", broker=url_in(tmp_path), publishers=[orders], config=live_config(tmp_path))
    async with TestApp(worker) as tb, web.running():
        await web.publish("orders", 1)
        await orders.publish(2)
        await publish_with_using(partial(web.publish, "orders"), tmp_path)
        assert await in_test_app(tb) == []
    assert await on_real_broker(tmp_path) == [1, 2, 7]


@pytest.mark.parametrize("runs", [False, True])
@pytest.mark.parametrize("kind", ["namesake", "other name", "unnamed", "no URL"])
async def test_the_test_app_gets_the_messages_of_each_web_app(worker, tmp_path, kind, runs):
    orders = Publisher("orders")
    name = {"namesake": "shop", "unnamed": None}.get(kind, "web")
    web = App(name=name, broker=None if kind == "no URL" else url_in(tmp_path), publishers=[orders])
    async with TestApp(worker) as tb, web.running() if runs else nullcontext():
        await web.publish("orders", 1)
        await orders.publish(2)
        await web.publish_many("orders", [3])
        await orders.publish_unique(4, "four")
        await web.publish("orders", 5, delay=60, message_id="five")
        assert await web.cancel("orders", message_id="five")
        await publish_with_using(orders.publish, tmp_path)
        assert await in_test_app(tb) == [1, 2, 3, 4, 7]
    assert await on_real_broker(tmp_path) == []


@subscriber("mails")
async def send(mail: int) -> None: ...


CALLS = {
    "publish": lambda web, orders, path: web.publish("orders", 7),
    "many": lambda web, orders, path: web.publish_many("orders", [7]),
    "unique": lambda web, orders, path: web.publish_unique("orders", 7, "seven"),
    "request": lambda web, orders, path: web.request("orders", 7, int),
    "cancel": lambda web, orders, path: web.cancel("orders", message_id="real"),
    "reschedule": lambda web, orders, path: web.reschedule("orders", 60, message_id="real"),
    "using": lambda web, orders, path: publish_with_using(partial(web.publish, "orders"), path),
    "publisher": lambda web, orders, path: orders.publish(7),
    "publisher with many": lambda web, orders, path: orders.publish_many([7]),
    "publisher with using": lambda web, orders, path: publish_with_using(orders.publish, path),
    "blocking": lambda web, orders, path: asyncio.to_thread(SyncApp(web).publish, "orders", 7),
}


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("runs", [False, True])
@pytest.mark.parametrize("difference", ["handlers", "server"])
async def test_another_app_cannot_reach_its_real_broker(worker, tmp_path, difference, runs, call):
    orders = Publisher("orders")
    web = App(*[send] * (difference == "handlers"), name="mail", broker=url_in(tmp_path), publishers=[orders])
    async with web.running():
        await web.publish("orders", 1, message_id="real")
    tested = worker if difference == "handlers" else App(ship, name="shop", broker=f"sqlite:///{tmp_path}/other.db")
    async with TestApp(tested) as tb, web.running() if runs else nullcontext():
        with pytest.raises(BrokerRefused, match=r'which no test app replaces: .* in_tests = "live"'):
            await CALLS[call](web, orders, tmp_path)
        assert await in_test_app(tb) == []
    assert await on_real_broker(tmp_path) == [1]


async def test_a_web_app_that_runs_with_a_store_is_refused(worker, tmp_path):
    web = App(name="shop", broker=url_in(tmp_path), brokers={"db": f"sqlite:///{tmp_path}/store.db"}, store="db")
    async with TestApp(worker), web.running():
        with pytest.raises(BrokerRefused, match="while it runs with components or an outbox"):
            await web.publish("orders", 1)
    assert await on_real_broker(tmp_path) == []


def web_with_outbox(directory):
    brokers = {"default": url_in(directory), "db": f"sqlite:///{directory}/store.db"}
    return App(name="shop", brokers=brokers, outbox=Outbox(store="db", backoff=Backoff(first=0.01, max=0.05)))


async def store_in_outbox(web, directory):
    async with web.running(subscribe=False):
        with closing(sqlite3.connect(directory / "store.db")) as connection:
            connection.execute("begin")
            await web.publish("orders", 7, using=connection)
            connection.commit()


@pytest.mark.slow
@pytest.mark.parametrize("in_tests", ["memory", "live"])
def test_a_relay_never_sends_a_real_outbox_into_a_test(tmp_path, monkeypatch, caplog, in_tests):
    monkeypatch.setenv("STREAMFW_IN_TESTS", in_tests)
    worker = App(ship, name="shop", broker=url_in(tmp_path))
    web = web_with_outbox(tmp_path)
    asyncio.run(worker.create_groups())
    asyncio.run(store_in_outbox(web, tmp_path))
    (relay,) = [component for component in web.build().components if isinstance(component, Relay)]

    async def run_web(until):
        async with web.running():
            await eventually(until)

    with SyncTestApp(worker) as tb:
        asyncio.run(run_web(lambda: relay.forwarded or "leaves the messages in its real outbox" in caplog.text))
        tb.settle()
        assert tb.received(ship) == []
    assert relay.forwarded == (in_tests == "live")
    if not relay.forwarded:
        asyncio.run(run_web(lambda: relay.forwarded))
    assert asyncio.run(on_real_broker(tmp_path)) == [7]


def test_a_sync_test_app_keeps_messages_out_of_a_real_outbox(tmp_path):
    worker = App(ship, name="shop", broker=url_in(tmp_path))
    with SyncTestApp(worker), pytest.raises(BrokerRefused, match="to broker 'db'"):
        asyncio.run(store_in_outbox(web_with_outbox(tmp_path), tmp_path))


async def test_an_app_that_runs_on_memory_keeps_it(worker):
    async with TestApp(worker) as tb, App(name="shop", broker="memory://").running() as other:
        await other.publish("orders", 1)
        assert await in_test_app(tb) == []


def shop_api(web, orders):
    api = FastAPI(lifespan=lifespan(web))

    @api.post("/async")
    async def order() -> None:
        await orders.publish(7)

    @api.post("/blocking")
    def order_blocking() -> None:
        SyncApp(web).publish("orders", 7)

    return api


@pytest.mark.parametrize("path", ["/async", "/blocking"])
@pytest.mark.parametrize("with_lifespan", [False, True])
async def test_a_publish_under_the_test_client_raises(worker, tmp_path, monkeypatch, with_lifespan, path):
    monkeypatch.setattr(LONGEST_BLOCK, 0.01)
    orders = Publisher("orders")
    client = TestClient(shop_api(App(name="shop", broker=url_in(tmp_path), publishers=[orders]), orders))
    async with TestApp(worker):
        with client if with_lifespan else closing(client), pytest.raises(BrokerRefused, match="use a SyncTestApp"):
            client.post(path)
    assert await on_real_broker(tmp_path) == []


@pytest.mark.parametrize("path", ["/async", "/blocking"])
@pytest.mark.parametrize("with_lifespan", [False, True])
@pytest.mark.parametrize("has_url", [False, True])
def test_a_sync_test_app_gets_what_the_test_client_causes(tmp_path, has_url, with_lifespan, path):
    orders = Publisher("orders")
    web = App(name="web", broker=url_in(tmp_path) if has_url else None, publishers=[orders])
    client = TestClient(shop_api(web, orders))
    with SyncTestApp(App(ship, name="shop")) as tb, client if with_lifespan else closing(client):
        client.post(path)
        tb.settle()
        assert [delivery.value for delivery in tb.received(ship)] == [7]


async def test_an_app_that_the_test_creates_later_is_taken_too(worker, tmp_path):
    async with TestApp(worker) as tb:
        orders = Publisher("orders")
        web = App(name="shop", broker=url_in(tmp_path), publishers=[orders])
        await orders.publish(1)
        await web.publish("orders", 2)
        assert await in_test_app(tb) == [1, 2]


def block_the_loop(function, *arguments):
    """Wait for a call in another thread without awaiting it, as Starlette's TestClient does."""
    other_thread = ThreadPoolExecutor()
    try:
        return other_thread.submit(function, *arguments).result(PATIENCE)
    finally:
        other_thread.shutdown(wait=False)


@pytest.mark.parametrize("way", ["using", "blocking", "running"])
async def test_a_publish_raises_while_the_test_blocks_its_loop(worker, tmp_path, monkeypatch, way):
    monkeypatch.setattr(LONGEST_BLOCK, 0.01)
    web = App(name="shop", broker=url_in(tmp_path))

    async def publish_in_a_run():
        async with web.running():
            await web.publish("orders", 7)

    def publish():
        if way == "blocking":
            with closing(SyncApp(web)) as blocking_web:
                blocking_web.publish("orders", 7)
        elif way == "using":
            asyncio.run(publish_with_using(partial(web.publish, "orders"), tmp_path))
        else:
            asyncio.run(publish_in_a_run())

    async with TestApp(worker) as tb:
        await web.publish("orders", 1)
        for _ in range(2):
            with pytest.raises(BrokerRefused, match="event loop is blocked"):
                block_the_loop(publish)

        monkeypatch.setattr(LONGEST_BLOCK, PATIENCE)
        await asyncio.sleep(0)
        await asyncio.to_thread(asyncio.run, web.publish("orders", 2))
        assert await in_test_app(tb) == [1, 2]
    assert await on_real_broker(tmp_path) == []


async def test_a_publisher_raises_while_the_test_blocks_its_loop(worker, tmp_path, monkeypatch):
    monkeypatch.setattr(LONGEST_BLOCK, 0.01)
    orders = Publisher("orders")
    web = App(name="shop", broker=url_in(tmp_path), publishers=[orders])
    web.build()
    async with TestApp(worker) as tb:
        await orders.publish(1)
        with pytest.raises(BrokerRefused, match="event loop is blocked"):
            block_the_loop(asyncio.run, publish_with_using(orders.publish, tmp_path))
        assert await in_test_app(tb) == [1]
    assert await on_real_broker(tmp_path) == []


async def test_another_thread_publishes_through_the_tested_app_while_the_test_blocks_its_loop(worker):
    async with TestApp(worker) as tb:
        block_the_loop(asyncio.run, worker.publish("orders", 1))
        assert await in_test_app(tb) == [1]


async def test_it_keeps_its_broker_under_a_live_test_app(worker, tmp_path, caplog):
    with closing(SyncApp(App(name="shop", broker=url_in(tmp_path)))) as web:
        async with TestApp(worker, live=True) as tb:
            block_the_loop(web.publish, "orders", 1)
            await eventually(lambda: tb.received(ship))
    assert "event loop is blocked" not in caplog.text


async def test_it_keeps_its_broker_under_a_live_test_app_inside_another_test_app(worker, tmp_path):
    outer = App(name="shop", broker=url_in(tmp_path))
    with closing(SyncApp(App(name="shop", broker=url_in(tmp_path)))) as web:
        async with TestApp(outer) as outer_tb, TestApp(worker, live=True) as tb:
            await asyncio.to_thread(web.publish, "orders", 1)
            assert outer_tb.published("orders") == []
            await eventually(lambda: tb.received(ship))


@pytest.mark.parametrize("then_runs", [False, True])
@pytest.mark.parametrize("through", ["publisher", "app"])
async def test_its_component_may_publish_when_it_begins_and_closes(worker, tmp_path, through, then_runs):
    audit = Publisher("audit", allow_unroutable=True)

    async def publish(event):
        if through == "publisher":
            await audit.publish(event)
        else:
            await web.publish("audit", event, allow_unroutable=True)
        events.append(event)

    class Audit(Component):
        async def begin(self, app):
            await publish("begin")

        async def close(self):
            await publish("close")

    events = []
    web = App(name="shop", broker=url_in(tmp_path), publishers=[audit], components=[Audit()])
    async with asyncio.timeout(PATIENCE), TestApp(worker):
        await web.publish("orders", 1)
        if then_runs:
            with pytest.raises(BrokerRefused, match="while it runs with components"):
                async with web.running():  # stops the copy first
                    pass
    assert events == ["begin", "close"]


@pytest.mark.parametrize("moment", ["begin", "close"])
@pytest.mark.parametrize("through", ["publisher", "app"])
async def test_a_thread_of_its_component_may_publish_in_a_transaction(worker, tmp_path, through, moment):
    orders = Publisher("orders")
    events = []

    def publish():
        blocking = SyncPublisher(orders).publish if through == "publisher" else partial(SyncApp(web).publish, "orders")
        with closing(sqlite3.connect(tmp_path / "shop.db")) as connection:
            connection.execute("begin")
            blocking(7, using=connection)
            connection.commit()

    async def publish_at(now):
        events.append(now)
        if now == moment:
            # Unlike `to_thread`, this passes no context to the thread.
            await asyncio.wait_for(asyncio.get_running_loop().run_in_executor(None, publish), PATIENCE)

    class Audit(Component):
        async def begin(self, app):
            await publish_at("begin")

        async def close(self):
            await publish_at("close")

    web = App(name="shop", broker=url_in(tmp_path), publishers=[orders], components=[Audit()])
    async with TestApp(worker) as tb:
        await web.publish("orders", 1)
    assert events == ["begin", "close"]
    assert len(tb.published("orders")) == 2  # one message is the test's, and one the copy's
    assert await on_real_broker(tmp_path) == []


@pytest.mark.parametrize("moment", ["begin", "close"])
@pytest.mark.parametrize("through", ["publisher", "app"])
async def test_a_thread_of_its_component_may_hand_a_publish_to_the_loop(worker, tmp_path, through, moment):
    orders = Publisher("orders")

    def publish(loop):
        publishing = orders.publish(7) if through == "publisher" else web.publish("orders", 7)
        asyncio.run_coroutine_threadsafe(publishing, loop).result(PATIENCE)

    async def publish_at(now):
        if now == moment:
            loop = asyncio.get_running_loop()
            await loop.run_in_executor(None, publish, loop)

    class Audit(Component):
        async def begin(self, app):
            await publish_at("begin")

        async def close(self):
            await publish_at("close")

    web = App(name="shop", broker=url_in(tmp_path), publishers=[orders], components=[Audit()])
    async with TestApp(worker) as tb:
        await web.publish("orders", 1)
    assert len(tb.published("orders")) == 2


async def test_publishes_that_begin_together_wait_for_its_components(worker, tmp_path):
    events = []

    class Slow(Component):
        async def begin(self, app):
            await asyncio.sleep(0.01)
            events.append("begun")

    async def publish():
        await web.publish("orders", 1)
        events.append("published")

    web = App(name="shop", broker=url_in(tmp_path), components=[Slow()])
    async with TestApp(worker):
        await asyncio.gather(publish(), publish())
    assert events == ["begun", "published", "published"]


async def test_it_may_be_of_an_unhashable_class(worker, tmp_path):
    class Web(App):
        __hash__ = None

    orders = Publisher("orders")
    async with TestApp(worker) as tb, Web(name="shop", broker=url_in(tmp_path), publishers=[orders]).running():
        await orders.publish(1)
        assert await in_test_app(tb) == [1]
