"""``postgres status`` names what holds back vacuum. The server's own vacuum is the judge."""

from contextlib import AsyncExitStack
from dataclasses import replace

import pytest

from tests.brokers.postgres.postgres_kit import kit
from tests.helpers import eventually
from tests.services.postgres import NEWEST, own

pytestmark = [pytest.mark.slow, pytest.mark.postgres]

SNAPSHOT = "begin isolation level repeatable read; select 1"
WRITE = "begin; select pg_current_xact_id()"


@pytest.fixture(scope="module")
def server(services_directory):
    """A server of its own, because the transactions of other tests would count."""
    with own(NEWEST, services_directory, settings={"max_prepared_transactions": "2", "autovacuum": "off"}) as server:
        yield server


@pytest.fixture
async def on(server):
    async with kit(server.facts) as on:
        await on.sql.execute("create table if not exists churn (n int)")
        yield on


@pytest.fixture
async def session(server):
    """Opens a session that has run a script, and returns it."""
    async with AsyncExitStack() as stack:

        async def open_session(script, database="postgres", facts=None):
            connection = await (facts or server.facts).named(database).connect()
            stack.push_async_callback(connection.close)
            await connection.execute(script)
            return connection

        yield open_session


async def holder(on):
    """Return what status names, after checking that vacuum is held back exactly if it names something."""
    notices = []
    on.sql.add_log_listener(lambda _, notice: notices.append(notice.message))
    await on.sql.execute("truncate churn; insert into churn values (1)")
    await on.sql.execute("delete from churn")
    await on.sql.execute("vacuum verbose churn")
    await eventually(lambda: "are dead but not yet removable" in "".join(notices))
    is_held = "1 are dead but not yet removable" in "".join(notices)
    table = (await on.connection.standard_table.status()).table
    assert (table.xmin_age > 0) is is_held
    return table.held_by if is_held else None


@pytest.mark.repetition
@pytest.mark.parametrize("database", ["postgres", "template1"])
@pytest.mark.parametrize("script", [WRITE, f"{WRITE}; prepare transaction 'pay [/]'"], ids=["idle", "prepared"])
async def test_an_open_write_is_named_and_not_the_queries_behind_it(on, session, script, database):
    writer = await session(script, database)
    try:
        if database != "postgres":
            assert await holder(on) is None, "it holds back only the snapshots of this database"
        else:
            assert await holder(on) is not None
        await session(SNAPSHOT)
        name = f"pid {writer.get_server_pid()} (unnamed, idle in transaction)"
        if "prepare" in script:
            name = "prepared transaction 'pay [/]'"
        assert await holder(on) == name + " in database template1" * (database != "postgres")
    finally:
        await writer.execute("rollback prepared 'pay [/]'" if "prepare" in script else "rollback")


@pytest.mark.long
async def test_only_the_snapshots_of_this_database_count(on, session):
    await session(SNAPSHOT, "template1")
    assert await holder(on) is None
    report = await session(SNAPSHOT)
    await on.sql.execute("select pg_current_xact_id()")
    await session(WRITE)
    await session(SNAPSHOT)
    assert await holder(on) == f"pid {report.get_server_pid()} (unnamed, idle in transaction)"


async def test_a_standby_is_named_or_its_slot(server, on, session):
    async def is_named(name):
        return (await on.connection.standard_table.status()).table.held_by == name

    await on.sql.execute("select pg_create_logical_replication_slot('logical', 'pgoutput', true)")
    assert await holder(on) is None
    with server.standby() as standby:
        settings = await session("alter system set hot_standby_feedback = on", facts=standby.facts)
        await settings.execute("alter system set wal_receiver_status_interval = 1")
        await settings.execute("select pg_reload_conf()")
        await session(SNAPSHOT, facts=standby.facts)
        pid = await eventually(
            lambda: on.sql.fetchval("select pid from pg_stat_replication where backend_xmin is not null")
        )
        name = await holder(on)
        assert name.startswith(f"pid {pid} (") and name.endswith(", a standby with hot_standby_feedback)")

        await on.sql.execute("select pg_create_physical_replication_slot('copy')")
        await settings.execute("alter system set primary_slot_name = 'copy'")
        await settings.execute("select pg_reload_conf()")
        await eventually(lambda: is_named("replication slot copy (active)"))
    await eventually(lambda: is_named("replication slot copy (inactive)"))
    assert await holder(on) == "replication slot copy (inactive)"
    await on.sql.execute("select pg_drop_replication_slot('copy')")


async def test_a_plain_role_sees_the_writer_even_without_the_view_of_slots(server, session):
    admin = await session("create role plain login password 'x'")
    await admin.execute("create database restricted owner plain")
    writer = await session("revoke select on pg_replication_slots from public", "restricted")
    async with kit(replace(server.facts, user="plain", password="x", database="restricted")) as on:
        await on.sql.execute("create table churn (n int)")
        await writer.execute(WRITE)
        assert await holder(on) == f"pid {writer.get_server_pid()} (unnamed, role postgres)"
