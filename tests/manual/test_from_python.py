"""The calls that the manual offers in place of commands do what those commands do."""

import asyncio
import re
import runpy

import pytest

import streamfw.discarding
import streamfw_postgres
from streamfw import App, every, subscriber
from streamfw.administration import Administration
from streamfw.contracts.store.pauses import GroupPause, PauseStore
from tests.helpers import eventually

from .blocks import ROOT, Page
from .stores import url_of
from .test_docs import empty_directory  # noqa: F401

PAGE = ROOT / "docs/operating/from-python.md"
CALLS = dict(re.findall(r"^\| `(.+?)` \| `(.+)` \|$", PAGE.read_text(), re.M))
SERVERS = ["postgres", "mysql", "redis", "nats", "rabbit", "kafka"]


@pytest.fixture
def page(empty_directory):  # noqa: F811
    """The names that the calls of the page use."""
    Page(PAGE).write(empty_directory)
    modules = {"streamfw": streamfw, "streamfw_postgres": streamfw_postgres}
    return runpy.run_path("queues.py") | modules | {"PauseStore": PauseStore, "GroupPause": GroupPause}


@pytest.fixture
def url(request, broker):
    if broker in ("redis", "nats"):
        return request.getfixturevalue(f"own_{broker}").url
    if broker == "rabbit":
        return request.getfixturevalue("rabbit").url
    if broker == "kafka":
        return f"{request.getfixturevalue('own_kafka').facts.url}?create_topics=true"
    return url_of(request, broker)


@subscriber("orders", attempts=1)
async def ship(order: int) -> None:
    raise ValueError("out of stock")


@pytest.mark.cases("repetition", broker=SERVERS)
@pytest.mark.parametrize("broker", ["sqlite", *SERVERS])
async def test_a_script_counts_requeues_and_removes_messages(page, broker, url):
    app = page["app"] = App(ship, name="shop", broker=url)
    if broker == "postgres":
        await eval(CALLS["postgres migrate"], page)

    async def until_backlog(count):
        async def reached():
            return await page["backlog"](connection) == count

        await eventually(reached)

    async def all_are_dead():
        return len(await eval(CALLS["dlq list"], page)) == 3

    async with app.broker().connect() as connection:
        page["connection"] = connection
        async with app.running():
            page["letters"] = await Administration.of(connection).dead_letters("orders.dead")
            ids = await app.publish_many("orders", [1, 2, 3])
            await eventually(all_are_dead)
        assert await page["requeue"](connection) == 3
        await until_backlog(3)
        assert {one.message_id for one in await eval(CALLS["peek"], page)} == set(ids)
        async with app.running():
            await eventually(all_are_dead)
        assert await eval(CALLS["dlq purge"], page) == 3

        async with App(broker=url).running() as publisher:
            page["message_id"], *_ = await publisher.publish_many("orders", [4, 5, 6])
        assert (await eval(CALLS["discard"], page)).count == 1
        await until_backlog(2)
        await eval(CALLS["purge"], page)
        await until_backlog(0)


@pytest.mark.slow
@pytest.mark.cases("repetition", broker=["postgres", "redis"])
@pytest.mark.parametrize("broker", ["sqlite", "postgres", "redis"])
async def test_a_stored_pause_stops_the_group(page, broker, url):
    app = App(ship, name="shop", brokers={"default": url, "db": "sqlite:///store.db"}, store="db")
    if broker == "postgres":
        await streamfw_postgres.migrate(app.broker())

    def is_paused():
        return any(one.state == "paused" for one in app.health().states.values())

    async with app.running():
        if broker == "redis":
            connection = app.connection("db")
            pause = GroupPause("orders", "shop", "default")
            await PauseStore.of(connection).add_pause(pause)
        else:
            connection = page["connection"] = app.connection()
            pause = GroupPause("orders", "shop")
            await eval(CALLS["pause"], page)
        if broker == "postgres":
            await connection.pause("orders", "shop")
        await eventually(is_paused)
        await PauseStore.of(connection).remove_pause(pause)
        if broker == "postgres":
            await connection.resume("orders", "shop")
        await eventually(lambda: not is_paused())


@pytest.mark.usefixtures("empty_directory")
async def test_a_lifespan_fires_a_schedule_at_the_first_start():
    fired = asyncio.Event()

    @every(days=1)
    async def report() -> None:
        fired.set()

    async def lifespan(app: App):
        await app.fire(report)
        yield

    async with App(report, name="shop", broker="sqlite:///shop.db", lifespan=lifespan).running():
        await eventually(fired.is_set)
