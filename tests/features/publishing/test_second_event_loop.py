"""An app refuses the calls that would use its connections from another event loop."""

import asyncio
import sqlite3
from contextlib import closing

import pytest

from streamfw import App, Publisher, subscriber
from streamfw.errors import NotRunning
from streamfw.jobs import Jobs
from tests.helpers import eventually


async def test_each_way_to_publish_names_the_remedy(local_url):
    seen = []

    @subscriber("q")
    async def work(number: int) -> None:
        seen.append(number)

    publisher = Publisher("q")
    app = App(work, name="shop", broker=local_url, publishers=[publisher], components=[Jobs("reports")])
    calls = [
        lambda: app.publish("q", 1),
        lambda: app.publish("reports", 1, message_id="report-1"),
        lambda: publisher.publish(1),
        lambda: app.publish_many("q", [1]),
        lambda: app.publish_unique("q", 1, "key"),
        lambda: app.request("q", 1, int, timeout=0.1),
        lambda: app.cancel("q", message_id="1"),
    ]
    async with app.running():
        if local_url.startswith("memory"):  # It has no connection, and tests publish to it from other threads.
            assert not await asyncio.to_thread(asyncio.run, app.cancel("q", message_id="1"))
        else:
            for call in calls:
                with pytest.raises(NotRunning, match=r"second event loop.*SyncPublisher"):
                    await asyncio.to_thread(asyncio.run, call())
        await app.publish("q", 2)
        await eventually(lambda: seen)
    assert seen == [2]


async def test_the_callers_own_connection_works_in_any_loop(tmp_path):
    seen = []

    @subscriber("q")
    async def work(number: int) -> None:
        seen.append(number)

    async def publish() -> None:
        with closing(sqlite3.connect(tmp_path / "shop.db")) as connection, connection:
            connection.execute("begin immediate")
            await app.publish("q", 1, using=connection)

    app = App(work, name="shop", broker=f"sqlite:///{tmp_path / 'shop.db'}")
    async with app.running():
        await asyncio.to_thread(asyncio.run, publish())
        await eventually(lambda: seen == [1])
