"""Publishing into a service's own tables."""

import asyncio
import datetime as dt
from contextlib import asynccontextmanager, closing
from decimal import Decimal

import msgspec
import psycopg
import psycopg2
import pydantic
import pytest
from sqlalchemy.ext.asyncio import create_async_engine

from streamfw import App, Publisher, subscriber
from streamfw.codec import MsgpackCodec
from streamfw.errors import Rejected
from streamfw_postgres import PostgresBroker, QueueTable
from tests.helpers import eventually
from tests.publish_results import results_of

from .kit import Job, broker_of, every_form, finished, jobs, running

pytestmark = pytest.mark.slow

JOBS = jobs("lease")
ODD = QueueTable("o\"d %s $1'", id="i$2", payload="b%", queue="q'$1")
ODD_SQL = """create table "o""d %s $1'" ("i$2" serial primary key, "b%" jsonb, "q'$1" text)"""


class NewJob(msgspec.Struct):
    n: int
    id: int | None = None


async def numbers(db):
    return await db.fetchval("select array(select n from job order by id)")


@pytest.mark.sampled
@every_form
async def test_a_commit_wakes_another_process(database, db, form):
    @subscriber(jobs(form))
    async def handle(job: Job) -> None: ...

    other = f"{database.dsn}{'&' if '?' in database.dsn else '?'}application_name=other"
    async with (
        running(database, handle, poll=60),
        App(broker=PostgresBroker(other, routes={"mail.*": JOBS})).running() as publisher,
    ):
        publisher.connection()._wakeups.wakes = type(publisher.connection()._wakeups.wakes)()  # as in another process
        await publisher.publish("mail.eu", NewJob(3))
        await finished(db, 1)


async def test_concurrent_publishes_share_statements_and_a_refused_row_fails_alone(database, db):
    await db.execute("alter table job add check (n <> 13)")
    async with running(database, routes={"job": JOBS}) as app:
        await app.publish("job", NewJob(0))
        before = app.connection().sent
        await asyncio.gather(*(app.publish("job", NewJob(n)) for n in range(100, 300)))
        assert app.connection().sent - before < 10
        await db.execute("delete from job")
        rows = [{"n": 1}, {"n": 13}, {}, {"m": 1}, {"n": "x"}, [1], {"id": 7}, {"n": 2, "why": "a\0"}, {"n": 3}]
        answers = await results_of(app.publish_many("job", rows))
    assert await numbers(db) == [1, 0, 3]
    texts = ["check constraint", "no column for the field 'm'", "invalid input", "an object", "generated always", "NUL"]
    errors = [one for one in answers if isinstance(one, Rejected)]
    assert [text in str(error) for text, error in zip(texts, errors, strict=True)] == [True] * 6


FIELDS = {"raw": bytes, "price": Decimal, "span": dt.timedelta, "at": dt.datetime, "tags": list[str], "doc": dict}


@pytest.mark.parametrize(
    "kind",
    [
        msgspec.defstruct("Typed", list(FIELDS.items())),
        pydantic.create_model("Typed", **{name: (kind, ...) for name, kind in FIELDS.items()}),
    ],
)
async def test_a_row_arrives_as_it_was_published_with_any_codec(database, db, kind):
    await db.execute(
        "create table t (id uuid primary key default gen_random_uuid(), raw bytea, price numeric, span interval, "
        "at timestamptz, tags text[], doc jsonb)"
    )
    at, span = dt.datetime(2020, 1, 2, tzinfo=dt.UTC), -dt.timedelta(days=1, seconds=1.5)
    row = kind(raw=b"\xff\0", price=Decimal("0.10000000000000000001"), span=span, at=at, tags=['"{'], doc={"a": [1]})
    table, seen = QueueTable("t", id="id"), []
    publisher = Publisher(table)

    async def handle(row):
        seen.append(row)

    handle.__annotations__ = {"row": kind}
    app = App(subscriber(table)(handle), broker=broker_of(database), codec=MsgpackCodec(), publishers=[publisher])
    async with app.running():
        await publisher.publish(row)
        await eventually(lambda: seen)
    assert seen == [row]


@asynccontextmanager
async def transaction_of(driver, database):
    if driver == "asyncpg":
        connection = await database.connect()
        try:
            async with connection.transaction():
                yield connection
        finally:
            await connection.close()
    elif driver == "psycopg":
        with psycopg.connect(database.dsn) as connection:
            yield connection
    elif driver == "psycopg2":
        with closing(psycopg2.connect(database.dsn)) as connection, connection:
            yield connection
    else:
        engine = create_async_engine(f"postgresql+{driver.partition(' ')[2]}:{database.dsn.partition(':')[2]}")
        try:
            async with engine.begin() as connection:
                yield connection
        finally:
            await engine.dispose()


@pytest.mark.sampled
@pytest.mark.parametrize("driver", ["asyncpg", "psycopg", "psycopg2", "sqlalchemy asyncpg", "sqlalchemy psycopg"])
async def test_using_needs_no_running_app_and_its_commit_wakes(database, db, driver):
    await db.execute(ODD_SQL)
    seen = []

    @subscriber(ODD)
    async def handle(n: int) -> None:
        seen.append(n)

    producer = App(broker=broker_of(database, routes={ODD.name: ODD}))
    async with running(database, handle, poll=60) as app:
        await app.connection()._wakeups.listener.listening.wait()
        with pytest.raises(KeyError):  # noqa: PT012
            async with transaction_of(driver, database) as connection:
                await producer.publish(ODD.name, 1, using=connection)
                raise KeyError
        async with transaction_of(driver, database) as connection:
            await producer.publish_many(ODD.name, [2, 3], using=connection)
        await eventually(lambda: len(seen) == 2)
    assert seen == [2, 3]
    assert await db.fetchval("select count(*) from streamfw.table_wake") == 0


async def test_using_works_without_our_schema_and_says_that_nobody_is_woken(database, db, caplog):
    await db.execute("drop schema streamfw cascade")
    async with db.transaction():
        await App(broker=broker_of(database, routes={"job": JOBS})).publish("job", NewJob(1), using=db)
    assert await numbers(db) == [1]
    assert "found only by the poll: run `streamfw postgres migrate --broker " in caplog.text
