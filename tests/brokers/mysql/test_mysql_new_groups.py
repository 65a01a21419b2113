"""A publish in a transaction while groups of its queue start."""

import asyncio
from contextlib import AsyncExitStack

import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine

from streamfw import App, subscriber
from streamfw.broker import Subscription
from tests.helpers import eventually

ROWS = "select c.grp from streamfw_message m join streamfw_consumer c on c.id = m.consumer where queue = 'q' order by 1"
WAITERS = """select count(*) from information_schema.processlist
where db = database() and info rlike '^(update|insert into) streamfw_consumer'"""
LEVELS = ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"]


class Site:
    async def start_groups(self, groups, name="q"):
        subscriptions = [Subscription(name, group) for group in groups]
        for subscription in subscriptions:
            await self.app.connection().create_group(subscription, subscriptions)

    async def begin(self, level="REPEATABLE READ"):
        """Return a connection whose transaction has its snapshot."""
        connection = await self.stack.enter_async_context(self.engine.connect())
        await connection.execution_options(isolation_level=level)
        await connection.execute(text("select count(*) from streamfw_mark"))
        return connection

    def rows(self):
        return [group for (group,) in self.mysql.sql(ROWS)]


@pytest.fixture
async def site(mysql, url):
    site = Site()
    site.mysql, site.engine = mysql, create_async_engine(mysql.url.replace("mysql:", "mysql+asyncmy:"))
    async with AsyncExitStack() as site.stack:
        site.app = await site.stack.enter_async_context(App(broker=f"{url}&auto_migrate=true").running())
        site.stack.push_async_callback(site.engine.dispose)
        yield site


@pytest.mark.sampled
@pytest.mark.parametrize("before", ["no queue", "no group", "a group", "a forgotten group"])
@pytest.mark.parametrize("level", LEVELS)
async def test_groups_that_are_newer_than_the_snapshot_get_the_message(site, level, before):
    if before == "no group":
        await site.start_groups("x")
        await site.app.connection().withdraw("q", "x")
    elif before != "no queue":
        await site.start_groups("a")
    connection = await site.begin(level)
    await site.start_groups("ab")
    if before == "a forgotten group":
        await site.start_groups("x")
        await site.app.connection().withdraw("q", "x")
    await site.app.publish("q", 1, using=connection)
    await site.app.publish_unique("q", 2, unique_key="k", using=connection)
    await connection.commit()
    assert site.rows() == ["a", "a", "b", "b"]


@pytest.mark.sampled
@pytest.mark.parametrize("level", LEVELS)
async def test_the_first_groups_wait_for_an_open_publish(site, level):
    await site.app.publish("q", 0)
    connection = await site.begin(level)
    await site.app.publish("q", 1, using=connection)
    starting = asyncio.create_task(site.start_groups("ab"))
    await eventually(lambda: starting.done() or site.mysql.sql(WAITERS)[0][0])
    await connection.commit()
    await starting
    assert site.rows() == ["a", "a", "b", "b"]


async def test_an_open_publish_holds_up_no_restart_and_no_other_queue(site, caplog):
    await site.start_groups("abx")
    await site.app.connection().withdraw("q", "x")
    connection = await site.begin()
    await site.app.publish("q", 1, using=connection)
    await site.start_groups("ab")
    for neighbour in ("p", "q.dead"):
        await site.start_groups("ab", neighbour)
    await site.app.publish("q.", 1, using=connection)
    assert "wait for the transaction" not in caplog.text


async def test_a_transaction_creates_a_queue_beside_one_that_it_has_locked(site, url):
    @subscriber("z", transactional=True)
    async def bill(order: int) -> None:
        for name in ("r", "q"):
            await app.publish(name, order)

    app = App(bill, name="shop", broker=url)
    async with app.running():
        await app.publish("z", 1)
        await eventually(site.rows)
    connection = await site.begin()
    for name in ("q", "p"):
        await site.app.publish(name, 2, using=connection)
    await connection.commit()
    assert site.rows() == ["", ""]
