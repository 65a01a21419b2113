"""Fixtures of the tests of changes: a server, and a connection to it with a table."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import asyncpg
import pytest

from tests.services.postgres import Postgres


@pytest.fixture(params=["database", "database15"])
async def server(request: pytest.FixtureRequest) -> Postgres:
    database: Postgres = request.getfixturevalue(request.param)
    return database


@pytest.fixture
async def sql(server: Postgres) -> AsyncIterator[asyncpg.Connection[Any]]:
    """A connection, with a table of orders. Slots are dropped at the end, because they belong to the whole server."""
    connection = await server.connect()
    await connection.execute("create table orders (id int primary key, item text not null)")
    try:
        yield connection
        for _ in range(50):
            left = await connection.fetch(
                "select slot_name, active from pg_replication_slots where database = current_database()"
            )
            for slot in left:
                if not slot["active"]:
                    await connection.execute("select pg_drop_replication_slot($1)", slot["slot_name"])
            if not left:
                break
            await asyncio.sleep(0.1)
    finally:
        await connection.close()
