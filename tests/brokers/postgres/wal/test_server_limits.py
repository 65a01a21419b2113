"""Limits of the server: a slot that nobody has read for too long, and too many readers."""

from pathlib import Path

import asyncpg
import pytest

from streamfw import App, subscriber
from streamfw.errors import BrokerRefused
from streamfw_postgres import PostgresBroker, Wal
from tests.helpers import eventually
from tests.services.postgres import NEWEST, own

from .kit import Order

pytestmark = pytest.mark.slow

SMALL = {"max_slot_wal_keep_size": "32MB", "min_wal_size": "32MB", "max_wal_size": "48MB", "wal_keep_size": "0"}


@pytest.mark.long
async def test_the_app_says_how_to_continue(tmp_path: Path) -> None:
    seen: list[int] = []

    def app(snapshot: bool = False) -> App:
        @subscriber(Wal("orders", snapshot=snapshot), ordered_by="key")
        async def handle(order: Order) -> None:
            seen.append(order.id)

        return App(handle, name="late", broker=PostgresBroker(server.facts.dsn, auto_migrate=True))

    with own(NEWEST, tmp_path, settings=SMALL) as server:
        sql = await server.facts.connect()
        await sql.execute("create table orders (id int primary key, item text not null)")
        await sql.execute("create table others (text text)")
        async with app().running():
            await sql.execute("insert into orders values (1, 'tea')")
            await eventually(lambda: seen == [1])
        await sql.execute("insert into orders values (2, 'never read')")
        for _ in range(12):
            await sql.execute("insert into others select repeat('x', 1000) from generate_series(1, 10000)")
            await sql.execute("checkpoint")
        slot = Wal("orders").slot_of("late")
        status = "select wal_status from pg_replication_slots where slot_name = $1"
        await eventually(lambda: sql.fetchval(f"select ({status}) = 'lost'", slot))
        with pytest.raises(BrokerRefused, match="was not read for too long") as caught:
            async with app().running():
                pass
        # What the error says:
        await sql.execute(str(caught.value).partition("`")[2].partition("`")[0])
        async with app(snapshot=True).running():
            await eventually(lambda: sorted(seen) == [1, 1, 2])
        await sql.close()


async def test_too_many_readers(tmp_path: Path) -> None:
    """The error says which limit is meant, and the app continues when there is room."""
    seen: list[int] = []

    @subscriber(Wal("orders"))
    async def handle(order: Order) -> None:
        seen.append(order.id)

    with own(NEWEST, tmp_path, settings={"max_wal_senders": "1"}) as server:
        sql = await server.facts.connect()
        await sql.execute("create table orders (id int primary key, item text not null)")
        other = await asyncpg.connect(server.facts.dsn, server_settings={"replication": "database"})
        app = App(handle, name="late", broker=PostgresBroker(server.facts.dsn, auto_migrate=True))
        async with app.running():
            await eventually(lambda: "raise max_wal_senders" in str(app.health()))
            other.terminate()
            await sql.execute("insert into orders values (1, 'tea')")
            await eventually(lambda: seen == [1])
            assert app.health().ok
        await sql.close()
