"""Migrations: from nothing, twice at once, beside running releases; and what a release accepts."""

import asyncio
import random
import string
from dataclasses import replace
from typing import cast

import pytest

from streamfw.administration import Administration
from streamfw.broker import Settlement, Subscription
from streamfw.brokerkit.migration_files import Migration
from streamfw.errors import BrokerRefused, BrokerUnavailable
from streamfw.outcome import DeadLetter
from streamfw_postgres import PostgresBroker, migrate
from streamfw_postgres.connection import PostgresConnection
from streamfw_postgres.schema import migrations as book
from streamfw_postgres.schema.migrations import MigrationSeries, all_series, check_version
from streamfw_postgres.schema.queues import QUEUES
from streamfw_postgres.subscription_checks import MAX_NAME_BYTES
from tests.brokers.postgres.postgres_kit import ack, fetch, kit, outgoing
from tests.helpers import BEFORE_TIMERS
from tests.services.postgres import Postgres

MIGRATIONS = QUEUES.migrations
STEPS = sum(len(part.migrations) for part in all_series())
NEXT = QUEUES.newest_version + 1
EXPAND = Migration(NEXT, "it's more", MIGRATIONS[-1].version, "alter table {schema}.message add column more int;")
CONTRACT = Migration(NEXT + 1, "less", NEXT, "alter table {schema}.message drop column more;")


def test_versions_are_in_order_and_never_skip() -> None:
    assert [m.version for m in MIGRATIONS] == list(range(1, len(MIGRATIONS) + 1))
    assert all(m.compatible_from <= m.version for m in MIGRATIONS)


@pytest.mark.slow
async def test_the_plan_is_the_sql_and_changes_nothing(database: Postgres) -> None:
    broker = PostgresBroker(database.dsn, schema="my_own")
    plan = await migrate(broker, plan=True)
    connection = await database.connect()
    try:
        assert not await connection.fetchval("select to_regnamespace('my_own') is not null")
        for sql in plan:  # a person may run it by hand
            await connection.execute(sql)
        assert await migrate(broker) == []
        assert await migrate(broker, plan=True) == []
        async with broker.connect() as open_connection:
            assert (await open_connection.check()).ok
    finally:
        await connection.close()


@pytest.mark.slow
async def test_many_at_once_apply_each_step_once(database: Postgres) -> None:
    applied = await asyncio.gather(*(migrate(PostgresBroker(database.dsn)) for _ in range(5)))
    steps = [step for one in applied for step in one]
    assert sorted(steps) == sorted(
        f"{part.name} {m.version}: {m.title}" for part in all_series() for m in part.migrations
    )


async def test_two_releases_during_a_migration(database: Postgres) -> None:
    """The old release runs before, during and after an expanding step; a contracting one sends it away."""
    async with kit(database, poll=0.1) as on:
        source = await on.open("q", dead_letter="d")

        async def work(name: bytes) -> None:
            await on.publish("q", name)
            batch = await fetch(source)
            assert [d.body for d in batch] == [name]
            assert await ack(source, batch) == ()

        for _ in range(7):  # beyond the custom plans of prepared statements
            await work(b"before")
        assert await book.apply(on.sql, "streamfw", MigrationSeries("queues", (*MIGRATIONS, EXPAND))) == [EXPAND]
        for _ in range(7):
            await work(b"after")
        async with PostgresBroker(database.dsn).connect() as connection:
            assert (await connection.check()).ok
        await book.apply(on.sql, "streamfw", MigrationSeries("queues", (*MIGRATIONS, EXPAND, CONTRACT)))
        with pytest.raises(BrokerRefused, match="upgrade streamfw"):
            async with PostgresBroker(database.dsn).connect():
                pass
        await work(b"still")  # what runs already goes on


@pytest.mark.slow
async def test_a_migration_waits_for_a_lock_without_blocking_everybody_behind_it(database: Postgres) -> None:
    async with kit(database) as on:
        other = await database.connect()
        try:
            async with on.sql.transaction():
                await on.sql.execute("select * from streamfw.message")
                migrating = asyncio.create_task(
                    book.apply(other, "streamfw", MigrationSeries("queues", (*MIGRATIONS, EXPAND)))
                )
                assert await asyncio.wait_for(on.publish("q", b"1"), BEFORE_TIMERS) == ()
                assert not migrating.done()
            assert await migrating == [EXPAND]
        finally:
            await other.close()


async def test_without_auto_migrate_an_old_schema_is_refused(database: Postgres) -> None:
    with pytest.raises(BrokerRefused, match=r"does not exist.*run `streamfw postgres migrate`"):
        async with PostgresBroker(database.dsn).connect():
            pass
    async with PostgresBroker(database.dsn, auto_migrate=True).connect() as connection:
        await connection.open(Subscription("q"))


async def test_a_part_has_versions_of_its_own(database: Postgres) -> None:
    """The tables of a feature stop nobody who does not use it."""
    notes = MigrationSeries("notes", (Migration(1, "notes", 1, "create table {schema}.note (id int);"),))
    async with kit(database) as on:
        assert await book.current_version(on.sql, "streamfw", notes) == (0, 0)
        assert len(await book.plan(on.sql, "streamfw", notes)) == 2
        assert await book.apply(on.sql, "streamfw", notes) == list(notes.migrations)
        assert await book.apply(on.sql, "streamfw", notes) == []
        later = MigrationSeries(
            "notes", (*notes.migrations, Migration(2, "more", 2, "alter table {schema}.note add more int;"))
        )
        assert [m.version for m in await book.apply(on.sql, "streamfw", later)] == [2]
        assert await book.current_version(on.sql, "streamfw", QUEUES) == (
            QUEUES.newest_version,
            MIGRATIONS[-1].compatible_from,
        )
        async with PostgresBroker(database.dsn).connect() as connection:
            assert (await connection.check()).ok


def test_what_a_release_accepts() -> None:
    check_version(3, 1, "s", known_version=3)
    check_version(5, 3, "s", known_version=3)
    for version, compatible, said in ((2, 1, "migrate"), (0, 0, "does not exist"), (5, 4, "upgrade")):
        with pytest.raises(BrokerRefused, match=said):
            check_version(version, compatible, "s", known_version=3)


@pytest.mark.long
async def test_an_embedded_server_migrates_by_itself(tmp_path: object) -> None:
    broker = PostgresBroker(f"postgres+embedded://{tmp_path}/db")
    async with broker.connect() as connection:
        assert (await connection.check()).ok
    assert "password" not in repr(broker)


@pytest.mark.sampled
@pytest.mark.parametrize("schema", ["100%", "{schema}", 'it\'s "mine"', "a%sb{0}"])
async def test_a_schema_may_have_any_name_that_is_text(database: Postgres, schema: str) -> None:
    broker = PostgresBroker(database.dsn, schema=schema, auto_migrate=True)
    async with broker.connect() as connection:
        source = await connection.open(Subscription("q", attempts=3, dead_letter="d"))
        assert await connection.publish([outgoing("q", b"1")]) == ()
        (delivery,) = await source.fetch(1, 1000)
        assert not await source.settle([Settlement(delivery, DeadLetter("x"))])
        assert await (await Administration.of(connection).dead_letters("d")).requeue() == 1
        status = await cast(PostgresConnection, connection).standard_table.status()
        assert [queue.ready for queue in status.queues if queue.queue == "q"] == [1]


async def test_a_schema_that_exists_needs_no_right_to_create_one(database: Postgres) -> None:
    admin = await database.as_superuser().connect()
    try:
        for sql in (
            "create role plain_owner login password 'secret'",
            "create schema made_before authorization plain_owner",
            f'revoke create on database "{database.database}" from public',
        ):
            await admin.execute(sql)
        plain = replace(database, user="plain_owner", password="secret")
        assert len(await migrate(PostgresBroker(plain.dsn, schema="made_before"))) == STEPS
        with pytest.raises(BrokerRefused, match=r'needs CREATE on the database.*create schema "another" authorization'):
            await migrate(PostgresBroker(plain.dsn, schema="another"))
    finally:
        await admin.execute("drop schema made_before cascade; drop role plain_owner")
        await admin.close()


async def test_a_migration_that_waits_names_who_holds_the_lock(database: Postgres) -> None:
    async with kit(database) as on:
        other = await database.connect()
        try:
            async with on.sql.transaction():
                await on.sql.execute("set application_name = 'a report'; select * from streamfw.message")
                said = r"waits for a lock on its tables, held by pid \d+ \(a report, idle in transaction"
                with pytest.raises(BrokerUnavailable, match=said):
                    await book.apply(other, "streamfw", MigrationSeries("queues", (*MIGRATIONS, EXPAND)), patience=0)
        finally:
            await other.close()


def test_names_too_long_for_an_index_are_refused_at_build() -> None:
    broker = PostgresBroker("postgres://localhost/x")
    assert list(broker.mistakes(Subscription("q" * 2500))) == []
    (mistake,) = broker.mistakes(Subscription("ü" * 1400))
    assert "2807 bytes together" in mistake


async def test_the_longest_name_that_the_build_takes_fits_the_index(database: Postgres) -> None:
    """Of text that does not compress."""
    name = "".join(random.Random(1).choices(string.ascii_letters + string.digits, k=MAX_NAME_BYTES - 1))
    async with kit(database) as on:
        await on.open(name, "g")
        assert await on.publish(name, b"1") == ()
