"""``using=`` with the options of each library, with middleware, the log, and a live `TestApp`."""

import asyncio

import psycopg
import psycopg2
import pytest
from psycopg.rows import dict_row, scalar_row
from sqlalchemy import create_engine, table
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session
from sqlalchemy.pool import NullPool

from streamfw import App, Outgoing, subscriber
from streamfw.contracts.store.transactions import Transactions
from streamfw.errors import OutcomeUnknown, Unroutable, Unsupported
from streamfw.outbox import Outbox
from streamfw.outcome import ACK
from streamfw.testing import TestApp
from tests.features.outbox.postgres.kit import Target, app_of, brokers, store
from tests.helpers import blocks_a_session, eventually


def engine_of(url, driver="asyncpg", make=create_async_engine, **options):
    return make(url.replace("postgresql://", f"postgresql+{driver}://"), poolclass=NullPool, **options)


async def stored(sql):
    return [int(row[0]) for row in await sql.fetch("select body from streamfw.message order by id")]


@pytest.mark.slow
async def test_many_through_middleware(url, sql):
    async def layer(message, call_next):
        await call_next(message)

    app = App(broker=url, publish_middleware=[layer])
    await store(app, sql, range(3))
    session = async_scoped_session(async_sessionmaker(engine_of(url)), asyncio.current_task)
    await app.publish_many("sold", range(3, 6), using=session)
    await session.commit()
    await session.remove()
    assert await stored(sql) == list(range(6))


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg"])
async def test_autocommit_and_engines_are_refused(url, sql, driver):
    app, plain = App(broker=url), engine_of(url, driver)
    auto = {"isolation_level": "AUTOCOMMIT"}
    for engine in (engine_of(url, driver, **auto), plain.execution_options(**auto)):
        async with AsyncSession(engine) as session, engine.begin() as connection:
            for using in (session, connection):
                with pytest.raises(ValueError, match="AUTOCOMMIT"):
                    await app.publish("sold", 1, using=using)
    for engine in (plain, plain.sync_engine):
        with pytest.raises(Unsupported, match="an engine has no transaction"):
            await app.publish("sold", 1, using=engine)
    assert await stored(sql) == []


async def test_a_session_that_closes_undecided_warns(url, sql, caplog):
    app = App(broker=url)
    async with AsyncSession(engine_of(url)) as session:
        await app.publish("sold", 1, using=session)
        await session.commit()
        await app.publish("sold", 2, using=session)
        await session.rollback()
    assert "without commit" not in caplog.text
    async with session:
        await app.publish("sold", 3, using=session)
        async with session.begin_nested():
            await app.publish("sold", 4, using=session)
    assert caplog.text.count("closed without commit or rollback") == 1
    assert await stored(sql) == [1]


async def test_the_database_is_that_of_the_broker(url, sql, database, other, unused_tcp_port):
    for target in (other.dsn, database.at("localhost", unused_tcp_port).dsn):
        app = App(brokers={"default": target, "db": database.over_socket().dsn})
        async with sql.transaction():
            with pytest.raises(ValueError, match="outbox="):
                await app.publish("sold", 1, using=sql)
            await app.publish("sold", 2, broker="db", using=sql)
    async with AsyncSession(binds={table("a"): engine_of(other.dsn), table("b"): engine_of(url)}) as session:
        await app.publish("sold", 3, broker="db", using=session)
        await session.commit()
    assert await stored(sql) == [2, 2, 3]


@pytest.mark.slow
@pytest.mark.parametrize("emit", [False, True])
async def test_rows_and_cursors_of_psycopg(url, database, emit):
    """Django uses the `ClientCursor`."""
    kinds = [{"row_factory": one} for one in (scalar_row, dict_row)]
    kinds += [{"cursor_factory": one} for one in (psycopg.RawCursor, psycopg.ClientCursor)]
    async with app_of(url, target := Target("a"), emit=emit, group=database.database).running() as app:
        opened = [psycopg.connect(url, **options) for options in kinds]
        opened += [Session(engine_of(url, driver, create_engine)) for driver in ("psycopg", "psycopg2")]
        for one in (*opened, bare := psycopg2.connect(url)):
            with one:
                await app.publish("sold", 1, key="k", using=one)
                await app.publish_many("sold", [2, 3], key="k", using=one)
                await app.publish_unique("job", 1, "key", broker="db", using=one)
                one.commit()
        bare.close()
        await eventually(lambda: target.numbers == [1, 2, 3] * 7)


async def test_a_slot_of_another_database_is_refused(url, database, other):
    options = {"emit": True, "group": database.database, "always": True}
    writer = app_of(other.dsn, Target("a"), relay=False, **options)
    async with app_of(url, Target("a"), **options).running(), writer.running():
        with pytest.raises(Unroutable, match="missing in this database"):
            await writer.publish("sold", 1)


@pytest.mark.slow
@pytest.mark.parametrize(("broker", "emit"), [("db", False), ("default", False), ("default", True)])
async def test_a_live_test_settles_what_was_committed(url, sql, database, broker, emit):
    seen = []

    @subscriber("orders", broker=broker, transactional="db")
    async def sell(order: int) -> None:
        await app.publish("sold", order)

    @subscriber("sold")
    async def ship(order: int) -> None:
        seen.append(order)

    app = App(
        sell, ship, name="default", brokers=brokers(url, None), outbox=Outbox("db", emit=emit, group=database.database)
    )
    async with TestApp(app, live=True, timeout=60) as tb:
        for number, end in enumerate(["rollback", "commit"]):
            await sql.execute("begin")
            await app.publish("orders", number, broker=broker, using=sql)
            await tb.settle()
            await sql.execute(end)
        await tb.settle()
        assert seen == [1]
        tb.assert_published("orders", times=1)


async def test_a_cancelled_publish_in_a_transaction_misleads_no_other(url, sql):
    def publishing(name, number):
        return asyncio.create_task(unit.publish([Outgoing(name=name, body=b"%d" % number, message_id=str(number))]))

    async with App(broker=url).running() as app, Transactions.of(app.connection()).transaction() as unit:
        async with sql.transaction():
            await sql.execute("select streamfw.ensure_queue('new')")  # registering it waits for this
            first, leader, follower, impatient = map(publishing, ["sold", "new", "new", "sold"], range(4), strict=False)
            await asyncio.sleep(0)
            impatient.cancel()
            await first
            await eventually(lambda: blocks_a_session(sql))
            leader.cancel()
            assert [type(answer) for answer in await follower] == [OutcomeUnknown]
        await unit.finish(ACK)
    assert await stored(sql) == [0]
