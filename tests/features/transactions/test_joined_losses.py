"""Programs that are right with separate sessions. Joined, they keep their result, or get an error."""

import asyncio
from collections.abc import Iterator
from contextlib import suppress

import psycopg
import pytest
from dishka import Provider, Scope, make_async_container, provide
from sqlalchemy import PoolProxiedConnection, event, text
from sqlalchemy.orm import Session

from streamfw.errors import BrokerRefused
from streamfw.integrations.dishka import FromDishka, setup_dishka
from tests.helpers import PATIENCE

from .layered import maker_of
from .service_layer import Account, balances, open_accounts
from .test_joined_neighbours import ONCE
from .test_joined_sessions import INSERT, WAITED, app_of, maker, on, refusal, sales, sell  # noqa: F401

# ruff: noqa: F811


@pytest.fixture(autouse=True)
def accounts(site):
    open_accounts(site, [1, 2])


@pytest.fixture
async def blocking_maker(site):
    async with maker_of(site, blocking=True) as maker:
        yield maker


@on("sqlite")
@pytest.mark.parametrize("flushes", [False, True])
async def test_the_commit_of_a_provider_in_the_event_loop_is_written_or_refused(site, blocking_maker, flushes, caplog):
    class Services(Provider):
        @provide(scope=Scope.REQUEST)
        def session(self) -> Iterator[Session]:
            with blocking_maker.begin() as session:
                yield session

    def handler(n: int, session: FromDishka[Session]):
        session.get(Account, n).balance = 0
        if flushes:
            session.flush()

    app = app_of(site, blocking_maker, handler, **ONCE)
    setup_dishka(make_async_container(Services()), app)
    await site.handled(app, [1])
    assert (balances(site)[1], site.waiting("orders.dead")) == ((0, []) if flushes else (100, [1]))
    assert ("flush it in the handler" in caplog.text) is not flushes


@on("postgres")
async def test_a_row_stays_locked_until_middleware_commits_its_change(site, blocking_maker):
    session = blocking_maker()

    async def commit(message, call_next):
        result = await call_next(message)
        with suppress(psycopg.errors.LockNotAvailable):
            site.sql("select * from account for update nowait")
            raise AssertionError("the row is free")
        await asyncio.to_thread(session.commit)
        return result

    def handler(n: int):
        session.get(Account, n, with_for_update=True).balance -= 1

    await sales(site, blocking_maker, handler, attempts=1, middleware=[commit])
    assert balances(site)[1] == 99


@on("postgres")
async def test_a_lock_of_the_transaction_loses_no_update(site, maker):
    async def handler(n: int):
        async with maker.begin() as session:
            await session.execute(text("select pg_advisory_xact_lock(7) -- not pg_advisory_lock(7)"))
            (await session.get(Account, 1)).balance -= 1

    await sales(site, maker, handler, range(20), workers=4, **ONCE)
    assert balances(site)[1] == 80


@on("postgres")
async def test_a_plugin_may_compare_the_connections_of_all_handlers(site, maker):
    connections = []
    both = asyncio.Barrier(2)

    async def handler(n: int):
        async with maker() as session:
            await session.execute(INSERT, {"n": n + 10})
            own = (await session.connection()).sync_connection
            connections.append(own)
            assert isinstance(own.connection, PoolProxiedConnection)
            await both.wait()
            assert [other for other in connections if other.connection is own.connection] == [own]
        await sell(maker, n)

    assert await sales(site, maker, handler, [1, 2], workers=2, **ONCE) == [1, 2]


@pytest.mark.sampled
@on("sqlite")
@pytest.mark.parametrize("sends", ["directly", "in a task"])
@pytest.mark.parametrize("awaits_reader", [False, True])
async def test_a_task_never_reads_half_a_transfer(site, maker, sends, awaits_reader, caplog, monkeypatch):
    monkeypatch.setattr("streamfw.orm.joining.reservations.MAX_WAIT_SECONDS", 0.01 if awaits_reader else 600.0)
    totals = []

    async def read_total(has_begun):
        await has_begun.wait()
        with suppress(BrokerRefused):
            async with maker() as session:
                totals.append(await session.scalar(text("select sum(balance) from account")))

    async def handler(n: int):
        has_begun = asyncio.Event()
        reader = asyncio.create_task(read_total(has_begun))
        async with maker.begin() as session:
            debit = session.execute(text("update account set balance = 70 where id = 1"))
            await (debit if sends == "directly" else asyncio.create_task(debit))
            has_begun.set()
            await asyncio.wait([reader], timeout=None if awaits_reader else 0.05)
            await session.execute(text("update account set balance = 130 where id = 2"))
        await reader

    await site.handled(app_of(site, maker, handler, **ONCE), [1])
    assert (totals, balances(site)) == (([], {1: 100, 2: 100}) if awaits_reader else ([200], {1: 70, 2: 130}))
    assert (WAITED in caplog.text) == awaits_reader


@on("sqlite")
async def test_a_task_does_not_wait_for_its_own_session_after_wait_for(site, maker):
    async def handler(n: int):
        async with maker() as first, maker() as second:
            await asyncio.wait_for(first.execute(INSERT, {"n": n}), PATIENCE)
            await second.get(Account, 1)
            await first.commit()

    assert await sales(site, maker, handler, **ONCE) == [1]


@on("postgres")
async def test_a_task_waits_for_a_slow_query_of_another(site, maker, monkeypatch):
    monkeypatch.setattr("streamfw.orm.joining.reservations.MAX_WAIT_SECONDS", 0.01)

    async def report():
        async with maker() as session:
            await session.execute(text("select pg_sleep(0.1)"))

    async def handler(n: int):
        await asyncio.gather(report(), report())
        await sell(maker, n)

    assert await sales(site, maker, handler, **ONCE) == [1]


@pytest.mark.sampled
@on()
@pytest.mark.parametrize("blocking", [False, True])
@pytest.mark.parametrize("end", [None, "commit", "rollback"])
async def test_a_listener_of_engine_connect_may_send_sql(site, blocking, end):
    def set_up(connection):
        connection.execute(text("select 1"))
        if end is not None:
            getattr(connection, end)()

    async def in_loop(n: int):
        await sell(maker, n)

    def in_thread(n: int):
        with maker.begin() as session:
            session.execute(INSERT, {"n": n})

    async with maker_of(site, blocking) as maker:
        engine = maker.kw["bind"]
        event.listen(getattr(engine, "sync_engine", engine), "engine_connect", set_up)
        assert await sales(site, maker, in_thread if blocking else in_loop) == [1]


@pytest.mark.sampled
@on("postgres", "mysql")
@pytest.mark.parametrize("closes", [False, True])
async def test_a_refusal_names_the_function_that_counts_as_a_write(site, maker, closes, caplog):
    async def handler(n: int):
        session = maker()
        await session.execute(text("select abs(sell(5))"))
        await sell(maker, n)
        if closes:
            await session.close()

    assert "call of sell() counts as a write" in await refusal(site, maker, handler, caplog)
