"""Each connection that streamfw opens or borrows is watched, or ends when its server is replaced.

The three lists name them all. A connection of ``using=`` is the caller's, and is never ended.
"""

import asyncio
import inspect
import re
import time
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial

import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine

from streamfw import App, current_connection, every, subscriber
from streamfw.brokerkit.own_tables import QueueTable
from streamfw.contracts.store.offsets import Place
from streamfw.errors import BrokerUnavailable, PublishError
from streamfw.inbox import Inbox
from streamfw.orm.sqlalchemy import Sessions
from streamfw_postgres import Pool, PostgresBroker, Queue, Transaction, Wal
from streamfw_postgres.offsets import PostgresOffsets
from streamfw_postgres.schema.migrate import plan_migrations
from streamfw_postgres.sessions.database import Database
from streamfw_postgres.sessions.dedicated import DedicatedConnection
from tests.core.package.test_imports import files
from tests.helpers import BEFORE_TIMERS, PATIENCE, eventually
from tests.services.pgbouncer import pgbouncer
from tests.services.postgres_pair import pair
from tests.services.proxy import Proxy

from .sites import by_way_of
from .test_silent_sessions import send_order

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]

OPENERS = {
    "streamfw_postgres.sessions.database": "all of `SESSIONS`, and short ones with a time limit of their own",
    "streamfw_postgres.sessions.login": "the same on a server that is not embedded",
    "streamfw_postgres.sessions.psycopg_connections": "the way `own session` of `OF_HANDLERS`",
    "streamfw_postgres.offsets": "each statement has a time limit",
    "streamfw_mysql.login": "each statement of ours has a time limit, and `OF_HANDLERS` has the rest",
    "streamfw.orm.sqlalchemy": "the ways `own ..` of `OF_HANDLERS`",
    "streamfw.orm.django": "the ways `django` of `OF_HANDLERS`",
    "streamfw.orm.django_atomic": "the statements of `outside_transaction()`, with Django's own limits",
    "streamfw.integrations.django.stuck_tasks": "one statement that ends another session, with Django's own limits",
}
"""The modules that open a connection to Postgres or MySQL, and what keeps it from waiting for ever."""

SESSIONS = {
    "publishing",
    "claiming and settling",
    "slow work",
    "renewing",
    "listening",
    "own tables",
    "renewing own tables",
    "advisory locks of 'advisory'",
    "looking after the log",
    "locking a part of the log",
    "copying tables",
    "reading the log",
    "handler",
}
"""The purposes of the sessions that a running app keeps on Postgres. That of a migration has its own test."""

LENDERS = ["async session", "session", "django", "joined", "own async session", "own session"]
OF_HANDLERS = [
    *((site, "raw", "given") for site in ("postgres", "mysql")),
    *((site, kind, use) for site in ("postgres", "mysql") for kind in LENDERS for use in ("given", "driver")),
    *(("postgres", "async psycopg", use) for use in ("given", "driver")),
    *(("postgres", kind, "prepared") for kind in ("raw", "joined", "pool")),
    ("postgres", "pool", "given"),
    ("postgres", "parameter", "given"),
]
"""Who has the connection of a handler, and whether a statement uses what the handler was given, or the driver."""
IN_EACH_RUN = [
    ("postgres", "parameter", "given"),
    ("postgres", "session", "driver"),
    ("mysql", "own async session", "driver"),
]


@pytest.mark.long
def test_no_other_module_opens_a_connection():
    opening = re.compile(
        r"(asyncpg|psycopg|pymysql)\.connect[(,]|asyncpg\.create_pool\(|asyncmy\.Connection\(|_login\.connect\(\s*\*\*host_options"
        r"|connections\.create_connection\(|create_(async_)?engine\("
    )
    found = set()
    for name, path in files().items():
        code = re.sub(r'""".*?"""', "", path.read_text(), flags=re.DOTALL)
        if opening.search(code):
            found.add(name)
    assert found == set(OPENERS)


@contextmanager
def frozen(server):
    server.own.freeze()
    try:
        yield
    finally:
        server.own.thaw()


async def purposes_on(server):
    rows = await server.fetch("select application_name from pg_stat_activity where application_name like 'streamfw %'")
    return {name.removeprefix("streamfw ") for (name,) in rows}


@pytest.mark.long
@pytest.mark.postgres
async def test_all_sessions_leave_a_frozen_primary_together(monkeypatch):
    """No time limit ends during the test. The schedule is so quick that it always meets the frozen server."""
    monkeypatch.setattr("streamfw_postgres.sessions.database.FAILOVER_CHECK_INTERVAL", 1)
    seen = set()

    @subscriber("leased")
    @subscriber("keyed", ordered_by="key")
    @subscriber(Queue("locked", form="rowlock"))
    @subscriber(Queue("advisory", form="advisory"))
    async def plain(text: str):
        seen.add(text)

    @subscriber("raw", transactional=True, attempts=1)
    async def raw(text: str, db: Transaction):
        seen.add(await db.fetchval("select $1::text", text))

    @subscriber("borrowed", attempts=1)
    async def borrowed(text: str, pool: Pool):
        seen.add(await pool.fetchval("select $1::text", text))

    @subscriber("session", transactional=True, attempts=1)
    async def session(name: str, db: AsyncSession):
        seen.add(await db.scalar(text(f"select '{name}'")))

    @subscriber(QueueTable("job", id="name", leased_until="held", lease=9))
    async def job(row: dict[str, str | None]):
        while row["name"] == "job before" and "renewing own tables" not in await purposes_on(old):  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        seen.add(row["name"])

    @subscriber(Wal("item", failover=True, snapshot=True), transactional="default", middleware=[Inbox()])
    async def changed(row: dict[str, str]):
        seen.add(row["name"])

    @every(seconds=1)
    async def tick():
        seen.add("schedule")

    async def is_published(queue, text):
        with suppress(PublishError):
            return await app.publish(queue, text, key="a")

    async def all_work_on(server, label):
        queues = ["leased", "keyed", "locked", "advisory", "raw", "borrowed", "session"]
        await server.execute(f"insert into job values ('job {label}'); insert into item values ('item {label}')")
        for queue in queues:
            await eventually(partial(is_published, queue, f"{queue} {label}"))
        seen.discard("schedule")
        expected = {"schedule", *(f"{name} {label}" for name in (*queues, "job", "item"))}
        await eventually(lambda: expected <= seen and app.health().ok)

    async with pair() as servers:
        old, new = servers.primary, servers.standby
        await old.execute("create table job (name text primary key, held timestamptz)")
        await old.execute("create table item (name text primary key)")
        await servers.configure(sync_slots=True)
        broker = PostgresBroker(servers.url, auto_migrate=True, poll=0.1, connect_timeout=5, command_timeout=600)
        bookmark = PostgresOffsets(servers.url).open(Place("/", "stream", "group"))
        callers = await old.facts.connect()
        async with App(
            plain, raw, borrowed, session, job, changed, tick, name="default", broker=broker
        ).running() as app:
            await bookmark.take()
            await all_work_on(old, "before")
            await servers.slots_synced()
            assert await purposes_on(old) == {*SESSIONS, "stream offsets"}
            await callers.execute("begin")
            await app.publish("leased", "of the caller", using=callers)
            await servers.replayed()
            with frozen(old):
                assert await new.fetchval("select pg_promote()")
                await all_work_on(new, "after")
                with pytest.raises(BrokerUnavailable):
                    await bookmark.is_ours()
                assert await bookmark.is_ours()

            async def all_have_left():
                return not await purposes_on(old)

            await eventually(all_have_left)
            assert callers.is_in_transaction() and await callers.fetchval("select true")
            await callers.close()
            await bookmark.close()


@pytest.mark.long
@pytest.mark.postgres
@pytest.mark.parametrize("way", ["direct", pytest.param("pooler", marks=pytest.mark.pgbouncer)])
async def test_a_long_statement_of_ours_finishes_unless_its_server_is_replaced(way, monkeypatch):
    """A migration has no time limit, and nothing else connects meanwhile."""
    monkeypatch.setattr("streamfw_postgres.sessions.database.FAILOVER_CHECK_INTERVAL", 0.3)

    async def plan(connection, schema, sql, has_earlier_sql):
        return [await connection.execute(sql)]

    monkeypatch.setattr("streamfw_postgres.schema.migrations.plan", plan)
    async with pair() as servers, AsyncExitStack() as stack:
        assert await servers.standby.fetchval("select pg_promote()")
        proxy = await stack.enter_async_context(Proxy.to_tcp("127.0.0.1", servers.primary.facts.port))
        place = servers.primary.facts.at(proxy.host, proxy.port)
        if way == "pooler":
            place = stack.enter_context(pgbouncer(place, "transaction", server_lifetime=0))
        database = Database(place.dsn, 3, pool_mode="transaction" if way == "pooler" else "session")
        stack.push_async_callback(database.stop)
        bystander = DedicatedConnection("bystander", database.connect, PATIENCE)
        stack.push_async_callback(bystander.close)
        await bystander.connect()
        assert await plan_migrations(database.connect, "streamfw", ["select pg_sleep(1.5)"]) == ["SELECT 1"]

        migrating = asyncio.create_task(plan_migrations(database.connect, "streamfw", ["select pg_sleep(600)"]))
        sleeps = "select count(*) from pg_stat_activity where wait_event = 'PgSleep'"
        await eventually(lambda: servers.primary.fetchval(sleeps))
        former = database.watch.identity
        proxy.forget()
        proxy.redirect("127.0.0.1", servers.standby.facts.port)
        await eventually(lambda: database.watch.identity != former)
        await bystander.fetch("select pg_sleep(4)" if way == "pooler" else "select")
        with pytest.raises(BrokerUnavailable, match="migrating"):
            await asyncio.wait_for(migrating, PATIENCE)


@asynccontextmanager
async def handler_of(site, kind, work):
    """Yield a subscriber of the kind in `OF_HANDLERS`, and its components."""

    @subscriber("orders", attempts=2)
    async def borrow(n: int, pool: Pool):
        async with pool.acquire() as db:
            await work(n, db)

    @subscriber("orders", transactional=True, attempts=1)
    async def take_parameter(n: int, db: Transaction):
        await work(n, db)

    if kind == "pool":
        yield borrow, []
        return
    basic = "async session" if kind in ("joined", "parameter", "async psycopg") else kind.removeprefix("own ")
    async with site.subscriber(basic, work, own_engine=not kind.startswith("own "), attempts=1) as (handler, orms):
        if kind == "async psycopg":
            engine = create_async_engine(site.engine_url(blocking=True))
            yield handler, [Sessions(async_sessionmaker(engine))]
            await engine.dispose()
        elif kind in ("joined", "parameter"):
            yield take_parameter if kind == "parameter" else handler, [Sessions(orms[0]._maker, join=True)]
        else:
            yield handler, orms


async def value_of(result):
    return await result if inspect.isawaitable(result) else result


async def pause(seconds):
    if asyncio._get_running_loop() is None:
        time.sleep(seconds)  # noqa: ASYNC251 - in the thread of a `def` handler
    else:
        await asyncio.sleep(seconds)


async def execute(site, use, access, sql):
    if use == "given":
        await access.execute(sql)
    elif use == "prepared":
        await (await (current_connection() or access).prepare(sql)).fetch()
    elif site.name == "mysql":
        await value_of(current_connection().cursor().execute(sql))
    else:
        await value_of(current_connection().execute(sql))


@pytest.mark.repetition
@pytest.mark.parametrize(
    ("site", "kind", "use"),
    [pytest.param(*way, marks=() if way in IN_EACH_RUN else pytest.mark.repetition) for way in OF_HANDLERS],
    indirect=["site"],
)
async def test_a_handlers_connection_is_ended_if_it_is_silent_and_not_if_it_is_slow_or_idle(site, kind, use):
    calls = []

    async def work(n, access):
        calls.append(n)
        await execute(site, use, access, "select 1")
        if len(calls) == 1:
            proxy.forget()
        else:
            await execute(site, use, access, site.slow.replace("600", "2.5"))
            await pause(2.5)
        await execute(site, use, access, f"insert into sale values ({n})")

    async with Proxy.to_tcp("127.0.0.1", site.server.port) as proxy:
        far = by_way_of(site, site.server.at(proxy.host, proxy.port))
        async with handler_of(far, kind, work) as (handler, components):
            near = site if components else far
            async with App(
                handler, name="default", broker=near.with_options(command_timeout=1), components=components
            ).running():
                try:
                    await send_order(site)
                    await eventually(lambda: len(calls) > 1, BEFORE_TIMERS)  # asyncio gives up on TLS after 30 s
                    await eventually(lambda: site.sales() and not site.waiting("orders"))
                finally:
                    proxy.cut()  # frees a worker that hangs
    assert calls == [1, 1]
