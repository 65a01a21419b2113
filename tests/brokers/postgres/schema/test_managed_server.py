"""A role that may only read and write rows, under a publication for all tables, beside sessions that it cannot see."""

from dataclasses import replace
from datetime import timedelta

import asyncpg
import pytest

from streamfw import App, subscriber
from streamfw.administration import MessageHistory
from streamfw.errors import BrokerUnavailable
from streamfw_postgres import PostgresBroker, Queue, migrate, subscription_checks
from streamfw_postgres.history.tables import HISTORY
from streamfw_postgres.offsets import PostgresOffsets
from streamfw_postgres.schema import migrations
from tests.brokers.postgres.postgres_kit import kit
from tests.helpers import eventually

PUBLISH = "create publication everything for all tables"
OLD_DAYS = """
create table streamfw.history_20200101 partition of streamfw.history for values from ('2020-01-01') to ('2020-01-02');
insert into streamfw.history select 'q', 'g', 'old', null, 'done', 1, 'w', now(), now(), date '2020-01-01' + n
from generate_series(0, 1) n"""


@pytest.fixture
async def sql(database):
    connection = await database.connect()
    yield connection
    await connection.close()


@pytest.fixture
async def service(database, sql):
    """The role, in a database whose history began with its first version."""
    await migrations.apply(sql, "streamfw", migrations.MigrationSeries("history", HISTORY.migrations[:1]))
    await sql.execute("select streamfw.keep_history(30)")
    await migrate(PostgresBroker(database.dsn))
    await PostgresOffsets(database.dsn).migrate()
    role = database.database
    await database.administer(f"""create role {role} login password 'x'; grant usage on schema streamfw to {role};
        grant select, insert, update, delete on all tables in schema streamfw to {role}""")
    return replace(database, user=role, password="x")


@pytest.mark.sampled
@pytest.mark.parametrize("options", [{}, {"form": "rowlock"}, {"fair": True}], ids=str)
async def test_a_history_is_kept_and_expires(database, sql, service, options):
    @subscriber(Queue("jobs", history=timedelta(days=1), **options), ordered_by=None if options else "key")
    async def work(what: str) -> None: ...

    async with App(work, name="default", broker=service.dsn).running() as app:
        await database.administer(PUBLISH)
        await app.publish("jobs", "one", key="a", message_id="new")
        await eventually(lambda: MessageHistory.of(app.connection()).history("jobs"), 60)
    await sql.execute(OLD_DAYS)
    async with App(work, name="default", broker=service.dsn).running() as app:
        assert await sql.fetchval("select array_agg(message_id) from streamfw.history") == ["new"]
        assert (await app.connection().standard_table.status()).queues
    assert await sql.fetchval("select to_regclass('streamfw.history_20200101')") is None


@pytest.mark.slow
async def test_every_table_accepts_deletes(database, sql, service):
    await database.administer(PUBLISH)
    await sql.execute("select streamfw.keep_history(1)")
    for (name,) in await sql.fetch("select tablename from pg_tables where schemaname = 'streamfw'"):
        await sql.execute(f"delete from streamfw.{name}")


@pytest.mark.slow
async def test_expiring_a_history_needs_the_right_to_delete(sql, service):
    await sql.execute(f"revoke delete on streamfw.history from {service.user}")
    other = await service.connect()
    with pytest.raises(asyncpg.InsufficientPrivilegeError):
        await other.execute("select streamfw.keep_history(1)")
    await other.close()


@pytest.mark.slow
async def test_sessions_of_other_roles_are_named_and_counted(own_postgres, monkeypatch):
    monkeypatch.setattr(migrations, "_SET_LOCK_TIMEOUT", "set local lock_timeout = '50ms';")
    server, other = own_postgres.facts, await own_postgres.facts.connect()
    await other.execute("create role plain login password 'x'; grant create on database postgres to plain")
    part = migrations.MigrationSeries(
        "more", (migrations.Migration(1, "a column", 1, "alter table {schema}.message add n int;"),)
    )
    async with kit(replace(server, user="plain", password="x")) as on:

        async def counts_agree():
            return await on.sql.fetchval(subscription_checks._FREE_CONNECTIONS_SQL) == await other.fetchval(
                subscription_checks._FREE_CONNECTIONS_SQL
            )

        await eventually(counts_agree)
        async with other.transaction(isolation="repeatable_read"):
            await other.execute("select from streamfw.message")
            with pytest.raises(BrokerUnavailable, match=rf"pid {other.get_server_pid()} \(unnamed, role 'postgres'\)"):
                await migrations.apply(on.sql, "streamfw", part, patience=0)
            assert "role postgres" in (await on.connection.standard_table.status()).table.held_by
    await other.close()
