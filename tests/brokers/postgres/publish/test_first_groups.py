"""A publish while the first groups of its queue start: each group gets the message once, or the publish fails."""

import asyncio
from contextlib import AsyncExitStack
from dataclasses import replace

import asyncpg
import pytest

from streamfw import App, Reject, subscriber
from streamfw.administration import Administration
from streamfw.broker import Subscription
from streamfw.errors import BrokerRefused
from streamfw.testing.conformance._kit import outgoing
from streamfw_postgres import Log, PostgresBroker
from tests.helpers import eventually

pytestmark = pytest.mark.usefixtures("migrated")

ROWS = """select c.grp from streamfw.message m join streamfw.consumer c on c.id = m.consumer where c.queue = $1
order by 1"""
WAITERS = """select count(*) from pg_locks where locktype = 'advisory' and not granted
and database = (select oid from pg_database where datname = current_database())"""
STRAY = "insert into streamfw.consumer (queue, grp) values ($1, '')"
WAYS = {
    "one": lambda app, using: app.publish("q", 1, using=using),
    "delayed": lambda app, using: app.publish("q", 1, delay=3600, using=using),
    "many": lambda app, using: app.publish_many("q", [1], priority=3, using=using),
    "unique": lambda app, using: app.publish_unique("q", 1, unique_key="k", using=using),
    "job": lambda app, using: using.execute(
        "select streamfw.publish_job('q', 'm', null, null, '1', 0, 0, true, 'j', 60, null)"
    ),
    "sql": lambda app, using: using.execute("select streamfw.publish('q', '1')"),
}
WITHOUT_TRANSACTION = ["one", "delayed", "many", "unique"]
LEVELS = ["read committed", "repeatable read", "serializable"]


class Site:
    """`web` is a connection of the manual's role that only publishes."""

    async def start_groups(self, name="q", groups="ab"):
        await self.connection.expect([Subscription(name, group) for group in groups])

    async def rows(self, name="q"):
        return [row[0] for row in await self.sql.fetch(ROWS, name)]

    async def until_it_waits(self, task):
        async def has_stopped():
            return task.done() or await self.sql.fetchval(WAITERS)

        await eventually(has_stopped)


@pytest.fixture
async def site(database, migrated):
    site, role = Site(), database.database
    await database.administer(f"""create role {role} login password 'x'; grant usage on schema streamfw to {role};
        grant select on streamfw.migration, streamfw.consumer to {role};
        grant insert on streamfw.consumer, streamfw.message, streamfw.job to {role}""")
    web = replace(database, user=role, password="x")
    async with AsyncExitStack() as stack:
        site.sql, site.web = await database.connect(), await web.connect()
        stack.push_async_callback(site.sql.close)
        site.connection = await stack.enter_async_context(PostgresBroker(database.dsn).connect())
        site.app = await stack.enter_async_context(App(broker=web.dsn).running())
        stack.push_async_callback(site.web.close)
        yield site


@pytest.mark.sampled
@pytest.mark.parametrize("way", WAYS)
async def test_the_groups_wait_for_an_open_publish(site, way):
    await site.sql.execute("select streamfw.ensure_queue('q')")
    await site.web.execute("begin")
    await WAYS[way](site.app, site.web)
    starting = asyncio.create_task(site.start_groups())
    await site.until_it_waits(starting)
    await site.app.publish("q", 2)  # other publishers are not held up until the commit
    await site.web.execute("commit")
    await starting
    assert await site.rows() == ["a", "a", "b", "b"]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("way", "in_transaction"), [*[(way, True) for way in WAYS], *[(way, False) for way in WITHOUT_TRANSACTION]]
)
async def test_a_publish_waits_for_the_copy(site, database, way, in_transaction):
    await site.app.publish("q", 0)
    # The transaction of the groups, before it has copied the kept message.
    await site.sql.execute("""begin; select pg_advisory_xact_lock(hashtextextended('q', 7380));
        select streamfw.register_group('q', 'a'), streamfw.register_group('q', 'b')""")
    await site.web.execute("begin")
    publishing = asyncio.ensure_future(WAYS[way](site.app, site.web if in_transaction else None))
    await site.until_it_waits(publishing)
    await site.sql.execute("commit")
    await publishing
    await site.web.execute("commit")
    assert await site.rows() == ["a", "a", "b"]


@pytest.mark.sampled
@pytest.mark.parametrize("is_known", [False, True])
@pytest.mark.parametrize("level", LEVELS)
async def test_groups_that_are_newer_than_the_snapshot(site, level, is_known):
    for publish in WAYS.values():
        await site.sql.execute("delete from streamfw.message; delete from streamfw.consumer")
        if is_known:
            await site.sql.execute("select streamfw.ensure_queue('q')")
        await site.web.execute(f"begin isolation level {level}; select from streamfw.consumer")
        await site.start_groups(groups="xab")
        await Administration.of(site.connection).withdraw("q", "x")  # the oldest row of the queue
        if level != "read committed":
            with pytest.raises(asyncpg.SerializationError):
                await publish(site.app, site.web)
            await site.web.execute(f"rollback; begin isolation level {level}")
        await publish(site.app, site.web)
        await site.web.execute("commit")
        assert await site.rows() == ["a", "b"]


@pytest.mark.parametrize("level", LEVELS)
async def test_publishers_of_a_queue_without_groups_do_not_disturb_each_other(site, level):
    await site.app.publish("q", 0)
    for connection in (site.web, site.sql):
        await connection.execute(f"begin isolation level {level}")
        await site.app.publish("q", 1, using=connection)
    await site.connection.create_group(Subscription("q", "a"), [])  # a single group copies nothing, so it need not wait
    for connection in (site.web, site.sql):
        await connection.execute("commit")
    assert await site.rows() == ["a"] * 3


async def test_a_stray_entry_gets_no_copies_and_keeps_its_rows(site, database):
    await site.start_groups()
    await site.sql.execute(STRAY, "q")
    await site.sql.execute("""insert into streamfw.message (consumer, message_id, body)
        select id, 'old', '' from streamfw.consumer where grp = '' and queue = 'q'""")
    await site.start_groups()
    await site.connection.create_group(Subscription("q", "c"), [])
    assert await site.rows() == [""]

    for way in WAYS:
        async with site.web.transaction():
            await WAYS[way](site.app, site.web)
    for way in WITHOUT_TRANSACTION:
        await WAYS[way](site.app, None)  # the unique message still waits, so it is not stored again
    assert await site.rows() == ["", *sorted("abc" * 9)]

    for group in "ab":
        await Administration.of(site.connection).withdraw("q", group)
    with pytest.raises(BrokerRefused, match="streamfw forget 'q' --group ''"):
        await Administration.of(site.connection).withdraw("q", "c")
    assert [await Administration.of(site.connection).withdraw("q", group) for group in ("", "c")] == [1, 9]


async def test_a_stray_entry_gets_no_dead_letters(site, database):
    @subscriber("q")
    async def refuse(order: int) -> None:
        raise Reject("no")

    await site.start_groups("q.dead")
    await site.sql.execute(STRAY, "q.dead")
    async with App(refuse, name="shop", broker=database.dsn).running() as app:
        await app.publish("q", 1)
        await eventually(lambda: site.rows("q.dead"))
    assert await site.rows("q.dead") == ["a", "b"]


async def test_a_stray_entry_gets_no_copies_from_a_log(site):
    log = await site.connection.open_log(Log("q"))
    await site.sql.execute(STRAY, "q")
    await log.table.append([outgoing("q", b"1")], ())
    assert await site.rows() == []


@pytest.mark.parametrize("form", ["lease", "rowlock"])
async def test_the_groups_wait_for_the_transaction_of_a_handler(site, database, form):
    has_published, may_end = asyncio.Event(), asyncio.Event()

    @subscriber("orders", transactional=True)
    async def bill(order: int) -> None:
        await app.publish("q", order)
        has_published.set()
        await may_end.wait()

    app = App(bill, name="shop", broker=PostgresBroker(database.dsn, form=form))
    async with app.running():
        await app.publish("orders", 1)
        await eventually(has_published.is_set)
        starting = asyncio.create_task(site.start_groups())
        await site.until_it_waits(starting)
        may_end.set()
        await starting
        await eventually(site.rows)
    assert await site.rows() == ["a", "b"]
