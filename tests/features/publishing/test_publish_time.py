"""The age of a message counts from its publish, however long its transaction has been open."""

import asyncio
import sqlite3
import time
from contextlib import asynccontextmanager, closing

import asyncpg
import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

from streamfw import App, Message, Shared
from streamfw.broker import Subscription
from streamfw.contracts.administration import Administration
from streamfw.vocabulary.queue_table import QueueTable
from streamfw_mysql import MySqlBroker
from streamfw_postgres import Log, PostgresBroker
from streamfw_sqlite import SqliteBroker
from tests.helpers import eventually

OPEN_FOR = 0.3  # seconds before the first publish
CLOCKS = 0.05  # seconds by which the reading of a server's clock may be early
OWN = QueueTable("job", id="id", name="own", leased_until="leased_until", payload="payload", created="created")
COLUMNS = {
    "postgres": "id bigserial primary key, leased_until timestamptz, payload bytea, created timestamptz default now()",
    "mysql": "id serial primary key, leased_until timestamp(6) null, payload blob, created timestamp(6) default now(6)",
    "sqlite": "id integer primary key autoincrement, leased_until real, payload blob, created real",
}


@pytest.fixture(params=["sqlite", "postgres", "mysql"])
def kind(request):
    return request.param


@pytest.fixture
def server(kind, request, tmp_path, migrated):
    if kind == "sqlite":
        return tmp_path / "shop.db"
    return request.getfixturevalue("database" if kind == "postgres" else kind)


@asynccontextmanager
async def transaction(kind, server, statement="select count(*) from job"):
    """Yield a caller's connection whose transaction has begun."""
    if kind == "postgres":
        connection = await asyncpg.connect(server.dsn)
        try:
            async with connection.transaction():
                await connection.execute(statement)
                yield connection
        finally:
            await connection.close()
        return
    connection = sqlite3.connect(server, timeout=60) if kind == "sqlite" else server.connect(autocommit=False)
    with closing(connection):
        connection.cursor().execute("begin immediate" if kind == "sqlite" else "begin")
        connection.cursor().execute(statement)
        yield connection
        connection.commit()


@pytest.mark.sampled
@pytest.mark.cases("repetition", kind="postgres")
@pytest.mark.parametrize("way", ["using", "handler"])
async def test_the_age_counts_from_the_publish(kind, server, way):
    async with transaction(kind, server, f"create table job ({COLUMNS[kind]})"):
        pass
    if kind == "postgres":
        broker = PostgresBroker(server.dsn, routes={"own": OWN})
    elif kind == "mysql":
        broker = MySqlBroker(server.url, routes={"own": OWN})
    else:
        broker = SqliteBroker(f"sqlite:///{server}", routes={"own": OWN})
    app = App(name="default", brokers={"default": broker, "away": "memory://"}, outbox="default")
    sources = {"one": "one", "many": "many", "unique": "unique", "own": OWN}
    if kind == "postgres":
        sources["log"] = Shared(Log("log"))
    stamps, before = {}, []

    async def publish(**using):
        await asyncio.sleep(OPEN_FOR)
        before.append(time.time() - CLOCKS)
        for name in ("one", "own", "log", "unread"):
            await app.publish(name, 1, **using)
        await app.publish_many("many", [1, 2], **using)
        await app.publish_unique("unique", 1, "key", **using)
        await app.publish("forwarded", 1, broker="away", **using)

    def collector(name):
        async def collect(message: Message) -> None:
            stamps[name] = message.timestamp

        collect.__name__ = collect.__qualname__ = name
        return collect

    async def sell(number: int, session: AsyncSession) -> None:
        await session.execute(text("select count(*) from job"))
        await publish()

    for name, source in sources.items():
        app.subscriber(source)(collector(name))
    app.subscriber("orders", transactional=True, attempts=1)(sell)
    await app.pause("relay_away")
    async with app.running():
        if way == "handler":
            await app.publish("orders", 1)
        else:
            async with transaction(kind, server) as using:
                await publish(using=using)
        await eventually(lambda: stamps.keys() == sources.keys())
        administration = Administration.of(app.connection())
        ages = {queue.name: queue.oldest for queue in await administration.queues() if queue.waiting}
        assert max(ages["unread"], ages["outbox.away"]) <= time.time() - before[0]
    assert [name for name, stamp in stamps.items() if stamp < before[0]] == []


async def test_a_replacement_has_its_own_age(kind, server):
    url = f"sqlite:///{server}" if kind == "sqlite" else server.dsn if kind == "postgres" else server.url
    async with App(broker=url).running() as app:
        await app.publish_unique("q", 1, "key")
        await asyncio.sleep(OPEN_FOR)
        before = time.time() - CLOCKS
        await app.publish_unique("q", 2, "key", if_waiting="replace")
        (message,) = await Administration.of(app.connection()).peek(Subscription("q", ""))
    assert message.body == b"2"
    assert message.timestamp >= before


@pytest.mark.postgres
async def test_age_and_delay_count_from_the_call_of_the_sql_function(database, migrated):
    sql = await database.connect()
    script = f"""do $$ begin
        perform pg_sleep({OPEN_FOR});
        create temp table moment as select clock_timestamp() as before;
        perform streamfw.publish('later', '1', delay => '1 h');
    end $$"""
    await sql.execute(script)
    query = "select created_at >= before, run_at >= before + '1 h' from streamfw.message, moment"
    assert tuple(await sql.fetchrow(query)) == (True, True)
    await sql.close()


@pytest.mark.postgres
@pytest.mark.parametrize(
    "column",
    [
        "timestamptz default current_timestamp",
        "timestamp default localtimestamp(6)",
        "timestamp default (now() at time zone 'utc')",
        "moment",
    ],
)
async def test_each_default_with_the_beginning_of_the_transaction_is_replaced(database, migrated, column):
    table = QueueTable("job", id="id", name="own", form="rowlock", payload="payload", created="created", due="due")
    sql = await database.connect()
    await sql.execute(f"""set timezone = 'utc'; create domain moment as timestamptz default transaction_timestamp();
        create table job (id bigserial primary key, payload bytea, created {column},
        due timestamptz default now() + '1 h')""")
    async with sql.transaction():
        await App(broker=PostgresBroker(database.dsn, routes={"own": table})).publish("own", 1, using=sql)
        assert tuple(await sql.fetchrow("select created > now(), due > now() + '1 h' from job")) == (True, True)
    await sql.close()
