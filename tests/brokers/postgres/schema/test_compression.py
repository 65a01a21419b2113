"""Bodies are compressed with lz4 where the server has it. Debian's server has it, and the embedded one has not."""

import os
import subprocess

import pytest

from streamfw import App, subscriber
from streamfw_postgres import PostgresBroker, migrate
from streamfw_postgres.schema import migrations
from streamfw_postgres.schema.migrations import MigrationSeries
from streamfw_postgres.schema.queues import QUEUES
from tests.helpers import eventually

pytestmark = [pytest.mark.slow, pytest.mark.postgres, pytest.mark.postgres15]

BEFORE_LZ4 = MigrationSeries("queues", QUEUES.migrations[:15])
BODY = b"order " * 10_000
METHODS = """
select relname || '.' || attname, attcompression::text from pg_attribute join pg_class c on c.oid = attrelid
where relnamespace = quote_ident($1)::regnamespace and relkind = 'r' and atttypid = 'bytea'::regtype"""
PUBLISH = "select streamfw.publish('orders', $1)"


@pytest.fixture
async def sql(database15):
    connection = await database15.connect()
    yield connection
    await connection.close()


async def handled_bodies(database, count):
    bodies = []

    @subscriber("orders")
    async def ship(body: bytes) -> None:
        bodies.append(body)

    async with App(ship, name="shop", broker=database.dsn).running():
        await eventually(lambda: len(bodies) == count)
    return bodies


@pytest.mark.sampled
@pytest.mark.parametrize("schema", ["streamfw", """it's "my" %s"""])
async def test_each_column_with_the_data_of_users_gets_lz4(database15, sql, schema):
    await migrate(PostgresBroker(database15.dsn, schema=schema))
    methods = dict(await sql.fetch(METHODS, schema))
    internal = {"journal_row.data", "journal_snapshot.data", "process.report"}
    assert {column for column in methods if methods[column] != "l"} == internal


async def test_waiting_messages_stay_as_they_are_beside_new_ones(database15, sql):
    await migrations.apply(sql, "streamfw", BEFORE_LZ4)
    await sql.execute(PUBLISH, BODY)
    await migrate(PostgresBroker(database15.dsn))
    await sql.execute(PUBLISH, BODY)
    stored = await sql.fetchval("select array_agg(pg_column_compression(body) order by id) from streamfw.message")
    assert stored == ["pglz", "lz4"]
    assert await handled_bodies(database15, 2) == [BODY, BODY]


async def test_a_method_that_was_chosen_by_hand_stays(database15, sql):
    await migrations.apply(sql, "streamfw", BEFORE_LZ4)
    await sql.execute("alter table streamfw.message alter column body set compression pglz")
    await migrate(PostgresBroker(database15.dsn))
    methods = dict(await sql.fetch(METHODS, "streamfw"))
    assert (methods["message.body"], methods["message.headers"]) == ("p", "l")


async def test_a_server_without_lz4_is_migrated_without_a_lock_on_the_messages(database):
    sql = await database.connect()
    migrating = await database.connect()
    try:
        await migrations.apply(sql, "streamfw", BEFORE_LZ4)
        async with sql.transaction():
            await sql.execute("select from streamfw.message")
            await migrations.apply(migrating, "streamfw", MigrationSeries("queues", QUEUES.migrations[:16]), patience=0)
        assert set(dict(await sql.fetch(METHODS, "streamfw")).values()) == {""}
    finally:
        await sql.close()
        await migrating.close()


@pytest.mark.long
async def test_the_dump_of_the_manual_opens_on_a_server_without_lz4(database15, sql, database, own_postgres):
    await migrate(PostgresBroker(database15.dsn))
    await sql.execute(PUBLISH, BODY)
    command = 'pg_dump --no-toast-compression --format=custom "$OLD" | pg_restore --exit-on-error --dbname="$NEW"'
    variables = {
        "PATH": f"{own_postgres.binaries}:{os.environ['PATH']}",
        "OLD": database15.over_socket().dsn,
        "NEW": database.dsn,
    }
    subprocess.run(["bash", "-o", "pipefail", "-c", command], env=variables, check=True)
    assert await handled_bodies(database, 1) == [BODY]
