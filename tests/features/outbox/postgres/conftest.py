"""Migrated databases for the tests of the outbox."""

import pytest

from streamfw.outbox import refusals, relay
from tests.brokers.postgres.conftest import walks_count_as_quick  # noqa: F401
from tests.helpers import eventually


@pytest.fixture(autouse=True)
def _short_pauses(monkeypatch):
    monkeypatch.setattr(relay, "POLL_SECONDS", 0.1)
    monkeypatch.setattr(refusals, "UNHEALTHY_AFTER_SECONDS", 0.1)


@pytest.fixture
def url(migrated, database, sql):
    return database.over_tcp().dsn


@pytest.fixture
def other(databases):
    made = databases.create(migrated=True)
    yield made.over_tcp()
    databases.drop(made)


@pytest.fixture
async def sql(database):
    connection = await database.over_tcp().connect()
    yield connection
    slots = "from pg_replication_slots where database = current_database()"
    await eventually(lambda: connection.fetchval(f"select count(*) = 0 {slots} and active"))
    await connection.execute(f"select pg_drop_replication_slot(slot_name) {slots}")
    await connection.close()
