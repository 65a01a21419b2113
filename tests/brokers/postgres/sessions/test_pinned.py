"""A `PinnedConnection` whose session a pool has taken back, because it was lost."""

import asyncpg
import pytest

from streamfw_postgres.sessions.dedicated import Cut, PinnedConnection
from tests.helpers import eventually


@pytest.fixture
async def pinned(database):
    async with asyncpg.create_pool(database.dsn, min_size=1, max_size=1) as pool:
        session = await pool.acquire()
        connection = PinnedConnection("a test", session, timeout=60)
        session.terminate()
        await eventually(lambda: pool.get_size() == 0)
        yield connection


async def test_a_statement_reports_the_loss(pinned):
    with pytest.raises(Cut, match="the connection was lost"):
        await pinned.fetch("select")


async def test_connecting_reports_the_loss(pinned):
    with pytest.raises(Cut, match="the connection was lost"):
        await pinned.connect()


async def test_it_can_still_be_terminated(pinned):
    pinned.terminate()
    with pytest.raises(Cut):
        await pinned.fetch("select")
