"""Publishes that Postgres refuses without spoiling the caller's transaction."""

import pytest

from streamfw import App, Backoff, subscriber
from streamfw.administration import Administration
from streamfw.broker import Subscription
from streamfw.errors import Rejected, Unavailable, Unroutable
from streamfw_postgres import PostgresBroker, QueueTable, Transaction
from tests.helpers import eventually


@pytest.fixture
async def sql(database, migrated):
    connection = await database.connect()
    yield connection
    await connection.close()


async def test_a_name_that_nobody_reads_under_strict_names(database, sql):
    async with App(broker=PostgresBroker(database.dsn), strict_names=True).running() as app, sql.transaction():
        with pytest.raises(Unroutable, match="nobody has subscribed"):
            await app.publish("ordres", 1, using=sql)
        assert await sql.fetchval("select count(*) from streamfw.message") == 0


async def test_a_handler_whose_snapshot_is_older_than_the_queue_is_told_to_try_again(database, sql):
    errors = []

    @subscriber("orders", transactional=True, backoff=Backoff(first=0.01))
    async def ship(order: int, transaction: Transaction) -> None:
        await transaction.execute("select")
        try:
            await app.publish("shipped", order)
        except Unavailable as error:
            errors.append(str(error))
            raise

    async with App(
        ship, name="default", broker=PostgresBroker(database.dsn, isolation="repeatable_read")
    ).running() as app:
        await app.publish("orders", 1)
        await eventually(lambda: Administration.of(app.connection()).peek(Subscription("shipped", ""), 10))
    assert len(errors) == 1 and "try the transaction again" in errors[0]
    assert await sql.fetchval("select count(*) from streamfw.message") == 1


async def test_values_that_do_not_fit_a_table_of_the_service(database, sql):
    await sql.execute("""
        create table job (id serial primary key, raw bytea, parts bytea[]);
        create table note (id serial primary key, body text)""")

    @subscriber(QueueTable("job", id="id", where="false"))
    @subscriber(QueueTable("note", id="id", where="false", payload="body"))
    async def work(row: dict) -> None: ...

    async with App(work, name="default", broker=PostgresBroker(database.dsn)).running() as app, sql.transaction():
        with pytest.raises(Rejected, match="bytes are needed"):
            await app.publish("job", {"raw": 1}, using=sql)
        with pytest.raises(Rejected, match="not UTF-8: make the column bytea"):
            await app.publish("note", b"\xff", using=sql)
        await app.publish("job", {"parts": [b"\xff", None]}, using=sql)
    assert [row["parts"] for row in await sql.fetch("select parts from job")] == [[b"\xff", None]]
