"""The app of a web process, which has the worker's name and no handlers, under the worker's `TestApp`."""

import asyncio
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

import httpx
import pytest
from fastapi import FastAPI

from streamfw import App, Publisher, subscriber
from streamfw.errors import NotRunning
from streamfw.integrations.sync import SyncApp
from streamfw.testing import TestApp
from tests.local_brokers import waiting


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
async def test_the_test_app_gets_what_an_endpoint_publishes(worker, tmp_path, way):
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


@pytest.mark.parametrize("difference", ["handlers", "name", "live"])
async def test_another_app_keeps_its_broker(worker, tmp_path, difference):
    config = tmp_path / "streamfw.toml"
    config.write_text('in_tests = "live"' if difference == "live" else "")
    handlers = [ship] if difference == "handlers" else []
    web = App(*handlers, name="mail" if difference == "name" else "shop", broker=url_in(tmp_path), config=config)
    async with TestApp(worker) as tb:
        with pytest.raises(NotRunning):
            await web.publish("orders", 1)
        await publish_with_using(partial(web.publish, "orders"), tmp_path)
        assert await in_test_app(tb) == []
    assert await on_real_broker(tmp_path) == [7]


async def test_two_unnamed_apps_are_no_namesakes(worker, tmp_path):
    web = App(broker=url_in(tmp_path))
    async with TestApp(App(ship)) as tb:
        await publish_with_using(partial(web.publish, "orders"), tmp_path)
        assert await in_test_app(tb) == []
    assert await on_real_broker(tmp_path) == [7]


async def test_an_app_keeps_its_broker_while_it_runs(worker, tmp_path):
    orders = Publisher("orders")
    web = App(name="shop", broker=url_in(tmp_path), publishers=[orders])
    async with TestApp(worker) as tb:
        await orders.publish(1)
        web.build()
        async with web.running():
            await web.publish("orders", 2)
            await orders.publish(3)
        await web.publish("orders", 4)
        await orders.publish(5)
        assert await in_test_app(tb) == [1, 4, 5]
    assert await on_real_broker(tmp_path) == [2, 3]


async def test_an_app_that_the_test_creates_later_is_taken_too(worker, tmp_path):
    async with TestApp(worker) as tb:
        orders = Publisher("orders")
        web = App(name="shop", broker=url_in(tmp_path), publishers=[orders])
        await orders.publish(1)
        await web.publish("orders", 2)
        assert await in_test_app(tb) == [1, 2]


async def test_a_test_that_blocks_its_loop_gets_an_error_and_does_not_hang(worker, tmp_path, monkeypatch):
    monkeypatch.setattr("streamfw.testing._sandbox._LONGEST_BLOCK", 0.01)
    web = App(name="shop", broker=url_in(tmp_path))
    async with TestApp(worker):
        with ThreadPoolExecutor() as other_thread, pytest.raises(NotRunning, match="event loop is blocked"):
            other_thread.submit(asyncio.run, web.publish("orders", 1)).result()
