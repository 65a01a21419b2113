"""Every transaction of a backlog has the promised isolation level, also one that the previous commit has begun."""

import asyncpg
import pytest
from sqlalchemy import Engine, NullPool, create_engine, event, text
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

from streamfw import App, SharedCommit, subscriber
from streamfw.errors import BrokerRefused
from streamfw.orm.sqlalchemy import Sessions
from streamfw_postgres import Queue, Transaction
from tests.features.own_tables.kit import JOB, NewJob, Postgres, jobs
from tests.features.transactions.postgres.test_sessions import handler_of
from tests.helpers import eventually

from .sites import Site

pytestmark = pytest.mark.postgres

BACKLOG = 4
WAYS = {
    "lease": ("job", {}),
    "rowlock": (Queue("job", form="rowlock"), {}),
    "advisory": (Queue("job", form="advisory"), {}),
    "shared commit": ("job", {"commit": SharedCommit(2)}),
    "own lease": (jobs("lease"), {}),
    "own rowlock": (jobs("rowlock"), {}),
    "other broker": ("job", {"broker": "other", "transactional": "default"}),
}


@pytest.mark.sampled
@pytest.mark.cases("slow", level=["read committed", "repeatable read"])
@pytest.mark.parametrize("level", ["read committed", "repeatable read", "serializable"])
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("is_stated", [True, False], ids=["stated", "default"])
async def test_handlers_on_postgres_have_the_brokers_level_or_else_the_databases(
    database, migrated, way, level, is_stated
):
    source, options = WAYS[way]
    isolation = level.replace(" ", "_")
    default_level = level
    if is_stated:
        default_level = "repeatable read" if level == "serializable" else "serializable"
    seen = []

    @subscriber(source, **{"transactional": True, "prefetch": 50, **options})
    async def work(job: NewJob, db: Transaction):
        try:
            async with db.transaction(isolation=isolation):
                seen.append(await db.fetchval("show transaction_isolation"))
        except asyncpg.InterfaceError as error:  # the driver believes in another level
            seen.append(error)

    with Postgres(database) as db:
        await db.sql(JOB, f"alter database {database.database} set default_transaction_isolation = '{default_level}'")
    broker = db.broker(isolation=isolation if is_stated else None)
    async with App(work, name="shop", brokers={"default": broker, "other": "memory://"}).running() as app:
        await app.publish_many("job", [{"n": 1}] * BACKLOG, broker=options.get("broker", "default"))
        await eventually(lambda: len(seen) >= BACKLOG)
    assert set(seen) == {level}


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("form", "pool_mode"),
    [("lease", "session"), ("advisory", "session"), ("rowlock", "session"), ("rowlock", "transaction")],
)
async def test_settlements_on_postgres_stay_in_read_committed(database, migrated, form, pool_mode):
    """At a stricter level, the claims and settlements of two processes would fail each other."""

    @subscriber("job", prefetch=1)
    async def work(number: int): ...

    with Postgres(database) as db:
        await db.sql(
            f"alter database {database.database} set default_transaction_isolation = serializable",
            "create table seen (level text default current_setting('transaction_isolation'))",
            "create function note() returns trigger language plpgsql as "
            "'begin insert into public.seen default values; return null; end'",
            "create trigger note after delete on streamfw.message for each row execute function note()",
        )
        async with db.running(work, form=form, pool_mode=pool_mode, isolation="repeatable_read") as app:
            await app.publish_many("job", range(BACKLOG))
            await db.has(BACKLOG, "seen")
        assert await db.column("select distinct level from seen") == ["read committed"]


async def level_of_session(database, blocking, of_engine, of_listener):
    """Return a handler's level under a broker with repeatable read. `of_listener`: the engine's first statement."""
    site = Site("postgresql", database)
    engine = (create_engine if blocking else create_async_engine)(
        site.engine_url(blocking), isolation_level=of_engine, poolclass=NullPool
    )
    if of_listener:
        event.listen(getattr(engine, "sync_engine", engine), "begin", lambda db: db.exec_driver_sql(of_listener))
    sessions = Sessions((sessionmaker if blocking else async_sessionmaker)(engine))
    seen = set()

    def work(session, number):
        seen.add(session.scalar(text("show transaction_isolation")))

    handler = handler_of("def" if blocking else "async", work)
    broker = site.with_options(isolation="repeatable_read")
    await site.handled(App(handler, name="shop", broker=broker, components=[sessions]), range(2))
    (level,) = seen
    return level


drivers = pytest.mark.parametrize("blocking", [False, True], ids=["asyncpg", "psycopg"])


@pytest.mark.sampled
@drivers
@pytest.mark.parametrize(
    ("of_engine", "of_listener", "level"),
    [
        ("READ COMMITTED", None, "repeatable read"),
        (None, "set transaction isolation level serializable", "serializable"),
        ("REPEATABLE READ", "select 1", "repeatable read"),
    ],
)
async def test_a_session_on_postgres_has_the_stricter_level(
    database, migrated, blocking, of_engine, of_listener, level, caplog
):
    assert await level_of_session(database, blocking, of_engine, of_listener) == level
    assert "isolation_level" not in caplog.text


@pytest.mark.sampled
@drivers
@pytest.mark.parametrize("statement", ["select 1", "set transaction isolation level read committed"])
async def test_a_listener_that_begins_below_the_stated_level_on_postgres_is_refused(
    database, migrated, blocking, statement
):
    with pytest.raises(BrokerRefused, match="give the engine isolation_level='REPEATABLE READ'"):
        await level_of_session(database, blocking, None, statement)


async def test_a_listener_that_begins_only_later_transactions_below_the_stated_level_stores_nothing(database, migrated):
    site = Site("postgresql", database)

    async def work(number, db):
        await db.write(number)

    def set_tenant(connection):
        connection.exec_driver_sql("set local shop.tenant = 7")

    async def run(app):
        async with app.running():
            event.listen(Engine, "begin", set_tenant)
            try:
                await app.publish("orders", 1)
                await eventually(site.sales)
            finally:
                event.remove(Engine, "begin", set_tenant)

    async with site.subscriber("async session", work) as (handler, components):
        app = App(handler, name="shop", broker=site.with_options(isolation="serializable"), components=components)
        with pytest.raises(BrokerRefused, match="give the engine isolation_level='SERIALIZABLE'"):
            await run(app)
    assert (site.sales(), site.waiting("orders")) == ([], [1])


@pytest.mark.sampled
@pytest.mark.mysql
@pytest.mark.parametrize("kind", ["async", "def"])
@pytest.mark.parametrize(("options", "visible"), [({}, 0), ({"isolation": "read_committed"}, 1)], ids=["", "stated"])
async def test_handlers_on_mysql_see_what_others_commit_meanwhile_only_in_read_committed(mysql, kind, options, visible):
    site = Site("mysql", mysql)
    count = text("select count(*) from sale")
    new_rows = []

    def work(session, number):
        before = session.scalar(count)
        site.sql(f"insert into sale values ({number})")
        new_rows.append(session.scalar(count) - before)

    app = App(handler_of(kind, work), name="shop", broker=site.with_options(**options))
    await site.handled(app, range(BACKLOG))
    assert new_rows == [visible] * BACKLOG
