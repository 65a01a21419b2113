"""A migration builds its indexes beside writers, beside other migrators, and after a build that was killed."""

import asyncio

import pytest

from streamfw.brokerkit.migration_files import Migration
from streamfw.errors import BrokerUnavailable
from streamfw_postgres import PostgresBroker
from streamfw_postgres.schema import concurrent_indexes
from streamfw_postgres.schema.migrate import apply_migrations, plan_migrations
from streamfw_postgres.schema.migrations import MigrationSeries
from tests.helpers import PATIENCE, eventually
from tests.services.pgbouncer import pgbouncer

TABLE = Migration(1, "notes", 1, "create table {schema}.note (id int, text text);")
INDEXES = Migration(
    2,
    "indexes",
    1,
    "\ncreate index concurrently note_id on {schema}.note (id);\n"
    "create index concurrently note_text on {schema}.note (text)\n  where text <> ';';",
)
NOTES = MigrationSeries("notes", (TABLE, INDEXES))
BUILT = {"note_id": True, "note_text": True}
WRITE = "insert into streamfw.note values (1, 'a')"
WAITING_BUILD = """select pid from pg_stat_activity
where datname = current_database() and wait_event = 'virtualxid' and query like '%create index concurrently%'"""


def migrate(database, series=NOTES, patience=PATIENCE):
    connect = PostgresBroker(database.dsn).database().connect
    return asyncio.create_task(apply_migrations(connect, "streamfw", [series], patience))


def plan(database):
    return plan_migrations(PostgresBroker(database.dsn).database().connect, "streamfw", [NOTES])


async def validity(sql):
    query = "select relname, indisvalid from pg_index join pg_class c on c.oid = indexrelid where relname ^@ 'note_'"
    return dict(await sql.fetch(query))


@pytest.fixture
async def sql(database):
    """A connection to a database that lacks the indexes."""
    await migrate(database, MigrationSeries("notes", (TABLE,)))
    connection = await database.connect()
    yield connection
    await connection.close()


@pytest.fixture
async def handler(database, sql):
    """A connection whose open transaction has written to the table."""
    connection = await database.connect()
    await connection.execute(f"begin; {WRITE}")
    yield connection
    await connection.close()


@pytest.mark.slow
async def test_two_migrators_build_once_and_writers_go_on(database, sql, handler):
    migrators = [migrate(database), migrate(database)]
    await eventually(lambda: sql.fetchval(WAITING_BUILD))
    await sql.execute(f"set lock_timeout = '1ms'; {WRITE}")
    await handler.execute("commit")
    assert sorted(await asyncio.gather(*migrators)) == [[], ["notes 2: indexes"]]
    assert await validity(sql) == BUILT


@pytest.mark.parametrize("way", ["migrate", "printed SQL"])
async def test_the_invalid_index_of_a_killed_build_is_replaced(database, sql, handler, way):
    migrating = migrate(database)
    await eventually(lambda: sql.fetchval(WAITING_BUILD))
    await sql.execute(f"select pg_terminate_backend(({WAITING_BUILD}))")
    with pytest.raises(BrokerUnavailable):
        await migrating
    await handler.execute("commit")
    assert await validity(sql) == {"note_id": False}

    if way == "migrate":
        await migrate(database)
    else:
        for step in await plan(database):
            await sql.execute(step)
    assert await validity(sql) == BUILT
    assert await plan(database) == []


async def test_a_build_that_gives_up_names_an_old_snapshot(database, sql, monkeypatch):
    monkeypatch.setitem(concurrent_indexes._BUILD_SETTINGS, "lock_timeout", "50ms")
    await sql.execute("begin isolation level repeatable read; select 1")
    with pytest.raises(BrokerUnavailable, match=f"pid {sql.get_server_pid()} "):
        await migrate(database, patience=0)


async def test_new_tables_wait_for_no_other_transaction(database):
    assert "concurrently" not in "".join(await plan(database))
    report = await database.connect()
    try:
        await report.execute("begin isolation level repeatable read; select 1")
        assert await migrate(database) == ["notes 1: notes", "notes 2: indexes"]
    finally:
        await report.close()


@pytest.mark.pgbouncer
async def test_a_pooler_of_transactions_can_build_them(database, sql):
    with pgbouncer(database, "transaction") as pooled:
        assert sorted(await asyncio.gather(migrate(pooled), migrate(pooled))) == [[], ["notes 2: indexes"]]
    assert await validity(sql) == BUILT
