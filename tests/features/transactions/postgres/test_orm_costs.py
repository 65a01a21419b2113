"""What a message costs through SQLAlchemy: statements, plans, listeners and garbage."""

import gc
import weakref
from contextlib import asynccontextmanager

import pytest
from sqlalchemy import NullPool, event, text
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine

from streamfw import SharedCommit, subscriber
from streamfw.inbox import Inbox
from streamfw.orm.sqlalchemy import Sessions
from tests.services.pgbouncer import pgbouncer

SELL = text("insert into sale (n) values (:n)")
RUNS = text("select generic_plans + custom_plans from pg_prepared_statements where from_sql and statement ~ 'inbox'")


@asynccontextmanager
async def sessions(shop, url=None, **options):
    url = url or "postgresql+asyncpg://" + shop.database.over_socket().dsn.partition("://")[2]
    engine = create_async_engine(url, **options)
    try:
        yield async_sessionmaker(engine)
    finally:
        await engine.dispose()


async def runs_of_prepared(shop, maker, afterwards="select"):
    """Handle six messages and a copy of each. Return how often each prepared insert had run, by handler."""
    runs = []

    @subscriber("orders", transactional=True, attempts=1, middleware=[Inbox()])
    async def sell(n: int, session: AsyncSession):
        await session.execute(SELL, {"n": n})
        runs.append(list(await session.scalars(RUNS)))
        if n == 2:
            await session.execute(text(afterwards))

    await shop.load([*range(6)] * 2)
    await shop.drain(shop.app(sell, components=[Sessions(maker)]))
    assert sorted(await shop.sales()) == list(range(6))
    assert await shop.waiting("orders.dead") == []
    return runs


async def test_one_prepared_statement_settles_and_marks(shop):
    async with sessions(shop) as maker:
        *_, before, last = await runs_of_prepared(shop, maker)
    assert sum(last) == sum(before) + 1


@pytest.mark.sampled
@pytest.mark.parametrize(
    "options",
    [
        {"poolclass": NullPool},
        {"poolclass": NullPool, "pool_pre_ping": True},
        {"connect_args": {"prepared_statement_cache_size": 0}},
    ],
)
async def test_nothing_is_prepared_where_the_engine_keeps_no_statements(shop, options):
    async with sessions(shop, **options) as maker:
        assert await runs_of_prepared(shop, maker) == [[]] * 6


@pytest.mark.pgbouncer
async def test_nothing_is_prepared_behind_a_pooler(shop):
    with pgbouncer(shop.database, "session") as pooler:
        url = f"postgresql+asyncpg://{pooler.user}@{pooler.host}:{pooler.port}/{pooler.database}"
        async with sessions(shop, url) as maker:
            assert await runs_of_prepared(shop, maker) == [[]] * 6


async def test_the_statement_outlasts_a_migration(shop):
    async with sessions(shop) as maker:
        *_, before, last = await runs_of_prepared(shop, maker, "alter table streamfw.inbox add more int")
    assert sum(last) == sum(before) + 1


async def test_a_new_connection_prepares_it_again(shop):
    async with sessions(shop) as maker:
        await runs_of_prepared(shop, maker)
        async with maker.kw["bind"].connect() as connection:
            await connection.invalidate()
        await shop.sql.execute("truncate sale, streamfw.inbox")
        *_, before, last = await runs_of_prepared(shop, maker)
    assert sum(last) == sum(before) + 1


async def test_a_handler_that_deallocates_costs_no_attempt(shop):
    async with sessions(shop) as maker:
        assert len(await runs_of_prepared(shop, maker, "deallocate all")) == 6


def deallocate(connection, _):
    if connection is not None:
        connection.run_async(lambda driver: driver.execute("discard all"))


def clear_info(_, record):
    record.info.clear()


@pytest.mark.sampled
@pytest.mark.parametrize("commit", [None, SharedCommit(2)], ids=["single", "shared"])
@pytest.mark.parametrize("reset", [deallocate, clear_info])
async def test_an_engine_may_reset_its_connections(shop, reset, commit):
    calls = []
    connects = []

    @subscriber("orders", transactional=True, attempts=1, commit=commit)
    async def sell(n: int, session: AsyncSession):
        calls.append(n)
        await session.execute(SELL, {"n": n})

    unnamed = {"prepared_statement_name_func": lambda: "", "statement_cache_size": 0}
    async with sessions(shop, connect_args=unnamed) as maker:
        event.listen(maker.kw["bind"].sync_engine, "checkin", reset)
        event.listen(maker.kw["bind"].sync_engine, "connect", lambda *_: connects.append(None))
        await shop.load(range(12))
        await shop.drain(shop.app(sell, components=[Sessions(maker)]))
    assert sorted(calls) == sorted(await shop.sales()) == list(range(12))
    assert len(connects) <= 2


async def test_a_session_is_freed_without_the_collector(shop):
    given = []

    @subscriber("orders", transactional=True)
    async def sell(n: int, session: AsyncSession):
        given.append(weakref.ref(session.sync_session))
        await session.execute(SELL, {"n": n})

    await shop.load(range(6))
    gc.disable()
    try:
        await shop.drain(shop.app(sell))
        assert [session() for session in given[1:5]] == [None] * 4
    finally:
        gc.enable()


async def test_a_publish_adds_no_listener_and_reads_no_row(shop, monkeypatch):
    statements = []
    listeners = []
    app = shop.app()
    async with sessions(shop) as maker:
        async with maker.begin() as session:
            await app.publish("orders", 0, using=session)
        event.listen(maker.kw["bind"].sync_engine, "before_cursor_execute", lambda *args: statements.append(args[2]))
        monkeypatch.setattr(event, "listen", lambda *args, **_: listeners.append(args))
        async with maker.begin() as session:
            await app.publish("orders", 1, using=session)
    assert listeners == []
    assert ["returning" in sql for sql in statements] == [False]
    assert await shop.waiting("orders") == [0, 1]
