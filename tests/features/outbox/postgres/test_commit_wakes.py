"""A caller's commit wakes subscribers and relays. No poll comes within a test."""

import asyncio
import time
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

import asyncpg
import psycopg
import pytest
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from streamfw import App, subscriber
from streamfw.errors import BrokerRefused
from streamfw_postgres import PostgresBroker, Queue, migrate
from streamfw_postgres.publish.notifications import channel_of
from streamfw_postgres.schema import migrations
from streamfw_postgres.schema.identifiers import quoted
from streamfw_postgres.schema.queues import QUEUES
from tests import helpers
from tests.features.outbox.postgres.kit import Target, app_of
from tests.features.outbox.postgres.test_callers import engine_of
from tests.services import postgres as services

eventually = partial(helpers.eventually, deadline=40)  # before the poll
PUBLISH = "select streamfw.publish($1, $2)"
CROWD = 32  # commits in a period of 50 ms that all notify
MARKED = 3  # queues that notify in a crowd, once per period


async def asleep(app, broker="default"):
    await app.connection(broker)._wakeups.listener.listening.wait()
    clock = asyncio.get_running_loop().time
    sources = [pump.source for pump in helpers.pumps_of(app)]
    await eventually(
        lambda: all(
            s._wakeup._waiters and not s._timing.wants_claim and s._timing.tick_at > clock() + 20 for s in sources
        )
    )


@asynccontextmanager
async def worker(url, *sources, schema=None, **options):
    seen = []

    def handler_of(source):
        @subscriber(source, **options)
        async def handle(number: int) -> None:
            seen.append(number)

        return handle

    broker = PostgresBroker(url, poll=60, schema=schema, auto_migrate=True)
    async with App(*map(handler_of, sources), name="default", broker=broker).running() as app:
        await asleep(app)
        yield app, seen


@asynccontextmanager
async def connections(database, count):
    async with AsyncExitStack() as stack:
        made = []
        for _ in range(count):
            made.append(await database.connect())
            stack.push_async_callback(made[-1].close)
        yield made


async def test_every_driver_wakes_the_relay(url, sql):
    target, web = Target("a"), app_of(url, Target("a"), relay=False)
    async with (
        App(brokers={"default": target, "db": PostgresBroker(url, poll=60)}, outbox="db").running() as app,
        await psycopg.AsyncConnection.connect(url) as third,
        AsyncSession(engine_of(url)) as fourth,
    ):
        with (
            psycopg.connect(url, cursor_factory=psycopg.ClientCursor) as first,  # as Django
            Session(engine_of(url, "psycopg", create_engine)) as second,
        ):
            for number, using in enumerate([first, second, third, fourth]):
                await asleep(app, "db")
                await web.publish("sold", number, using=using)
                await (using.commit() or asyncio.sleep(0))
                await eventually(lambda number=number: number in target.numbers)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("source", "options"),
    [
        (Queue("q"), {"schema": 'it\'s "ü"'}),
        (Queue("ü" * 500, form="rowlock"), {}),
        (Queue("q", fair=True), {"ordered_by": "key"}),
    ],
)
async def test_every_kind_of_publish_wakes(url, sql, source, options):
    schema, name = options.get("schema", "streamfw"), source.name
    await migrate(broker := PostgresBroker(url, schema=schema))
    web = App(broker=broker)
    ways = [
        lambda: web.publish(name, 0, using=sql),
        lambda: web.publish(name, 1, delay=0.1, using=sql),
        lambda: web.publish_many(name, [2, 2], key="k", using=sql),
        lambda: web.publish_unique(name, 3, "key", using=sql),
        lambda: sql.execute(f"select {quoted(schema)}.publish($1, '4')", name),
    ]
    async with worker(url, source, **options) as (app, seen):
        for number, way in enumerate(ways):
            await asleep(app)
            async with sql.transaction():
                await way()
            await eventually(lambda number=number: number in seen)


@pytest.mark.postgres15
async def test_open_transactions_silence_no_other_and_wake_when_they_end(database15):
    async with worker(database15.dsn, "q") as (app, seen), connections(database15, 3) as (failing, slow, quick):
        await failing.execute("begin; select streamfw.publish('q', '9') from generate_series(1, 100)")
        await slow.execute("begin; select streamfw.publish('q', '0')")
        for number in range(1, 5):  # claims begin behind the slow one's row then
            await quick.execute(PUBLISH, "q", b"%d" % number)
            await eventually(lambda number=number: number in seen)
            await asyncio.sleep(0.1)
        await failing.close()
        await asleep(app)
        await slow.execute("commit")
        await eventually(lambda: seen == [1, 2, 3, 4, 0])


async def test_a_commit_during_a_tick_causes_another_one(database):
    async with worker(database.dsn, "q") as (app, seen), connections(database, 2) as (slow, quick):
        await slow.execute("begin; select streamfw.publish('q', '0')")
        for number in range(1, 5):
            await quick.execute(PUBLISH, "q", b"%d" % number)
            await eventually(lambda number=number: number in seen)
            await asyncio.sleep(0.1)
        await asleep(app)
        (source,) = (pump.source for pump in helpers.pumps_of(app))
        look = source.reader.claimer.scan

        async def look_before_the_commit():
            source.reader.claimer.scan = look
            row = await look()
            await slow.execute("commit")
            await eventually(lambda: source._timing.wants_claim)
            return row

        source.reader.claimer.scan = look_before_the_commit
        source.wake(1e-6)
        await eventually(lambda: seen == [1, 2, 3, 4, 0])


async def test_a_crowd_sends_few_notifications_and_leaves_no_message(url, sql):
    names, heard = [f"q{number}" for number in range(6)], []
    async with worker(url, *names) as (_, seen), asyncpg.create_pool(url, min_size=6, max_size=6) as pool:
        await sql.add_listener(channel_of("streamfw"), lambda *told: heard.append(told[3]))
        loop = "do $$ begin for n in 1..300 loop perform streamfw.publish('%s', '1'); commit; end loop; end $$"
        began = time.monotonic()
        await asyncio.gather(*(pool.execute(loop % name) for name in names))
        periods = (time.monotonic() - began) / 0.05 + 2
        await eventually(lambda: len(seen) == 1800)
    assert len(heard) - heard.count("p=") <= (CROWD + MARKED + len(names)) * periods  # each publisher may race


async def test_a_crowd_is_silent_until_a_period_is_calm(url, sql):
    """The test sets the clock of the trigger, so the commits are a crowd at any speed."""
    for name in ("streamfw.wake", "streamfw.must_wake"):
        definition = await sql.fetchval("select pg_get_functiondef($1::text::regproc)", name)
        await sql.execute(definition.replace("clock_timestamp()", "current_setting('test.now')::timestamptz"))
    heard = []
    await sql.add_listener(channel_of("streamfw"), lambda *told: heard.append(told[3]))

    async def notifications(period, commits):
        heard.clear()
        await sql.execute("select set_config('test.now', to_timestamp($1)::text, false)", period * 0.05)
        for number in range(commits):
            await sql.execute(PUBLISH, f"q{number % 6}", b"1")
        await sql.execute("select pg_notify($1, 'end')", channel_of("streamfw"))
        await eventually(lambda: "end" in heard)
        return sum("=q" in payload for payload in heard)

    assert await notifications(period=1, commits=60) == CROWD + MARKED
    assert await notifications(period=2, commits=60) == MARKED
    assert await notifications(period=3, commits=10) == MARKED
    assert await notifications(period=4, commits=10) == 10


async def test_a_silent_commit_is_found_by_the_polls_that_another_asks_for(url, sql):
    async with worker(url, "q") as (_, seen):
        many = "select streamfw.publish('other' || n % 5, '') from generate_series(1, 200) n"
        await sql.execute(f"{many}; select streamfw.publish('q', '1')")
        await eventually(lambda: seen == [1])


@pytest.mark.long
async def test_a_transaction_can_still_be_prepared(services_directory):
    with services.own(services.NEWEST, services_directory, settings={"max_prepared_transactions": "2"}) as server:
        await migrate(PostgresBroker(dsn := server.facts.dsn))
        with psycopg.connect(dsn) as connection:
            connection.tpc_begin("both")
            await App(broker=dsn).publish("q", 1, using=connection)
            connection.tpc_prepare()
            connection.tpc_commit()
            assert connection.execute("select count(*) from streamfw.message").fetchone() == (1,)


async def test_an_older_schema_is_named(database, sql):
    await migrations.apply(sql, "streamfw", migrations.MigrationSeries("queues", QUEUES.migrations[:5]))
    with pytest.raises(BrokerRefused, match="streamfw postgres migrate"):
        async with sql.transaction():
            await App(broker=database.dsn).publish("q", 1, using=sql)
