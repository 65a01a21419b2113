"""An earlier release reads a slot between two processes of today, which stop within one transaction."""

import asyncio

import pytest

from tests.postgres.wal import stopping
from tests.postgres.wal.mirrors import Follower, drop_slots

from .conftest import only, repetition

pytestmark = [pytest.mark.slow, pytest.mark.postgres, pytest.mark.xdist_group("releases")]


@only(repetition("d5b3f259"), repetition("d2b1d6aa"), "e040d05c")
async def test_its_repeats_void_the_bookmark(release, database, monkeypatch):
    """Otherwise a row that it has set back would miss its later changes."""
    monkeypatch.setattr("streamfw_postgres.wal.bookmarks._STORE_TIMEOUT", 60.0)
    place = database.dsn, database.database
    sql = await database.connect()
    try:
        await sql.execute("create table orders (id int primary key)")
        await Follower(database).run(sql)
        await sql.execute("insert into orders select generate_series(1, 100)")
        first = await stopping.finish(*place, 20)
        assert await sql.fetchval("select lineage ? 'bookmark' from streamfw.slot_record")
        assert (await asyncio.to_thread(release.then, stopping.__file__, *place, "5")).split() == first[:6]
        assert await stopping.finish(*place, 20) == first
        assert await sql.fetchval("select gaps = '{}' from streamfw.slot_record")
    finally:
        await drop_slots(sql)
        await sql.close()
