"""A table is removed from a capture."""

import pytest

from streamfw.memory import MemoryBroker
from streamfw_postgres import PostgresBroker
from streamfw_postgres.capture import capture
from tests.helpers import pumps_of

from .mirrors import advised, caught_up, newest

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("migrated")]


@pytest.mark.sampled
@newest
@pytest.mark.parametrize("shards", [1, 2])
async def test_the_start_warns_and_the_advice_works(server, sql, caplog, shards):
    def running(*tables):
        source = PostgresBroker(server.dsn, auto_migrate=True)
        return capture(source, MemoryBroker(), tables, group=server.database, shards=shards).running()

    def warnings():
        return [text for text in caplog.messages if "does not read" in text]

    await sql.execute('create table items (id int primary key); create table "Old Items" (id int primary key)')
    async with running("orders", "items", "Old Items"):
        assert not warnings()
    async with running("orders"):
        assert len(warnings()) == shards
    await sql.execute('insert into items select generate_series(1, 9); insert into "Old Items" values (1)')
    for text in warnings():
        await sql.execute(advised(text))
    async with running("orders") as app:
        await sql.execute("insert into orders values (1, 'tea')")
        await caught_up(sql)
        assert app.health().ok
        assert pumps_of(app)[0].source.subscription.pump.results[0] == 1
    assert len(warnings()) == shards
