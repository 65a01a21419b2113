"""A group changes from a log to a queue while its publishers run."""

import asyncio

import pytest

from streamfw.broker import Subscription
from streamfw_postgres.shared import queue_conversion
from tests.helpers import eventually

pytestmark = pytest.mark.slow

PUBLISH = "select streamfw.publish('jobs', $1, key => 'a')"
QUEUE = Subscription("jobs", "g")
WAITING = """select count(*) from pg_locks where relation = 'streamfw.message'::regclass and not granted
and database = (select oid from pg_database where datname = current_database())"""


@pytest.fixture(autouse=True)
async def open_publish(site):
    await (await site.reader()).close()
    await site.send("a1")
    await site.sql.execute("begin")
    await site.sql.execute(PUBLISH, b"a2")


async def change(site):
    await (await site.connection.open(QUEUE)).close()


async def queued(site):
    return [one.body for one in await site.connection.peek(QUEUE)]


async def test_it_waits_for_an_open_publish(site):
    changing = asyncio.create_task(change(site))
    await asyncio.wait([changing], timeout=1.0)
    await site.sql.execute("commit")
    await changing
    assert await queued(site) == [b"a1", b"a2"]


async def test_publishes_during_the_copy_arrive_in_order(site, monkeypatch):
    async def waiting(count):
        return await site.sql.fetchval(WAITING) >= count

    monkeypatch.setattr(queue_conversion, "_WRITER_WAIT_SECONDS", 0.0)
    monkeypatch.setattr(queue_conversion, "_STOP_PUBLISHES", queue_conversion._STOP_PUBLISHES.replace("500ms", "60s"))
    other = await site.database.connect()
    changing = asyncio.create_task(change(site))
    await eventually(lambda: waiting(1))
    publishing = asyncio.create_task(other.execute(PUBLISH, b"a3"))
    await eventually(lambda: waiting(2))
    await site.sql.execute("commit")
    await asyncio.gather(changing, publishing)
    await other.close()
    assert await queued(site) == [b"a1", b"a2", b"a3"]


async def test_a_transaction_that_stays_open_causes_a_warning(site, monkeypatch, caplog):
    monkeypatch.setattr(queue_conversion, "_WRITER_WAIT_SECONDS", 0.0)
    await change(site)
    assert "reach only the log" in caplog.text
    assert await queued(site) == [b"a1"]
