"""An app without a URL for its default broker never keeps messages in memory."""

import asyncio
import pickle
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from streamfw import App, Publisher, Template, every, subscriber
from streamfw.errors import ConfigError
from streamfw.integrations.sync import SyncApp
from streamfw.jobs import Jobs
from streamfw.outbox import Outbox, Tracked
from streamfw.testing import TestApp
from tests.helpers import PATIENCE, eventually

refused = pytest.mark.parametrize(
    "call",
    [
        lambda app: app.publish("orders", 1),
        lambda app: app.publish_many("orders", [1, 2]),
        lambda app: app.publish_unique("orders", 1, "one"),
        lambda app: app.request("orders", 1, int),
        lambda app: app.cancel("orders", message_id="1"),
        lambda app: app.publish("broadcast.news", 1),
    ],
    ids=["publish", "many", "unique", "request", "cancel", "broadcast"],
)


def no_url():
    return pytest.raises(ConfigError, match="no URL is configured for broker 'default': set STREAMFW_BROKERS__DEFAULT")


@pytest.fixture
def db(tmp_path):
    return f"sqlite:///{tmp_path}/shop.db"


def shop(db, handled, **options):
    @subscriber("orders")
    async def bill(order: int) -> None:
        handled.append(order)

    return App(bill, name="shop", store="db", brokers={"db": db}, **options)


@pytest.mark.parametrize("mark", [subscriber("orders"), subscriber(Template("orders.{tenant}")), every(seconds=5)])
async def test_a_subscriber_refuses_the_start(mark):
    async def work() -> None: ...

    app = App(mark(work))
    app.build()
    with no_url():
        async with app.running():
            pass


async def test_a_component_refuses_the_start():
    with no_url():
        async with App(components=[Jobs("orders")]).running():
            pass


@refused
@pytest.mark.parametrize("has_store", [False, True])
async def test_a_publish_is_refused(call, has_store, db):
    app = App(store="db", brokers={"db": db}) if has_store else App()
    async with app.running():
        with no_url():
            await call(app)
        assert app.health().ok


async def test_other_ways_to_the_broker_are_refused(db):
    @every(seconds=5)
    async def tick() -> None: ...

    receipts = Publisher[int]("receipts")
    async with App(publishers=[receipts]).running() as app:
        with no_url():
            await receipts.publish(1)
        with no_url():
            app.listen("news", int)
    with no_url():
        await App(tick).fire(tick)
    with no_url():
        await App(tick).create_groups()
    with no_url(), closing(sqlite3.connect(":memory:")) as connection:
        await App().publish("orders", 1, using=connection)
    async with App(store="db", brokers={"db": db}, publish_middleware=[Tracked(names=["orders"])]).running() as app:
        with no_url():
            await app.publish("orders", 1)


def test_blocking_code_is_refused():
    with closing(SyncApp(App())) as events, no_url():
        events.publish("orders", 1)


async def test_the_error_names_another_broker():
    async with App(brokers={"events": "memory://"}).running() as app:
        await app.publish("orders", 1, broker="events")
        with no_url() as caught:
            await app.publish("orders", 1)
    assert 'broker="events"' in str(caught.value)
    assert str(pickle.loads(pickle.dumps(caught.value))) == str(caught.value)


async def test_memory_by_name_and_test_apps_need_nothing_more(caplog, monkeypatch):
    @subscriber("orders")
    async def ship(order: int) -> None: ...

    async with App(ship, broker="memory://").running(), TestApp(App(ship)), TestApp(App(ship), live=True):
        pass
    monkeypatch.setenv("STREAMFW_BROKERS__DEFAULT__URL", "memory://")
    async with App(ship).running():
        pass
    assert caplog.messages == []


@pytest.mark.slow
@pytest.mark.parametrize("way", ["using", "always", "delay", "handler"])
async def test_the_outbox_keeps_its_messages_for_a_process_with_the_url(way, db, tmp_path):
    handled = []
    passed_on = asyncio.Event()
    web = shop(db, handled, outbox=Outbox(always=way == "always"))

    @web.subscriber("inner", broker="db", transactional=True)
    async def pass_on(order: int) -> None:
        await web.publish("orders", order)
        passed_on.set()

    web.settings.only = ["pass_on"]
    async with web.running():
        assert [running.handler for running in web.snapshot().subscribers if running.is_relay] == []
        if way == "using":
            with closing(sqlite3.connect(tmp_path / "shop.db")) as connection, connection:
                connection.execute("begin immediate")
                await web.publish("orders", 7, using=connection)
        elif way == "handler":
            await web.publish("inner", 7, broker="db")
            await asyncio.wait_for(passed_on.wait(), PATIENCE)
        else:
            await web.publish("orders", 7, delay=0.01 if way == "delay" else 0)

    with no_url():  # This worker would have emptied the outbox into its memory.
        async with shop(db, handled).running():
            pass
    async with shop(db, handled, broker=f"sqlite:///{tmp_path}/broker.db").running():
        await eventually(lambda: handled == [7])


async def test_a_delayed_message_can_be_cancelled_in_the_outbox(db):
    async with App(name="shop", store="db", brokers={"db": db}).running() as app:
        message_id = await app.publish("orders", 7, delay=3600)
        assert await app.cancel("orders", message_id=message_id)


@pytest.mark.slow
@pytest.mark.parametrize("handlers", ["", "ship, "], ids=["relay", "worker"])
def test_a_process_ends_with_one_line(handlers, db):
    program = f"""
from streamfw import App, subscriber

@subscriber("orders")
async def ship(order: int) -> None: ...

App({handlers}name="shop", store="db", brokers={{"db": {db!r}}}).run()
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=PATIENCE)
    assert done.returncode == 1
    (line,) = done.stderr.splitlines()
    assert "no URL is configured" in line
