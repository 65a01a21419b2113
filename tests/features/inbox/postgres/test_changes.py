"""Changes keep apart under an inbox."""

import pytest

from streamfw import subscriber
from streamfw.inbox import Inbox
from streamfw_postgres import Wal
from tests.brokers.postgres.wal.kit import Order, app_of
from tests.helpers import eventually


@pytest.mark.sampled
async def test_a_table_and_its_slot_that_are_created_again(server, sql):
    seen = []
    slots = "from pg_replication_slots where database = current_database()"

    @subscriber(Wal("orders", snapshot=True))
    async def ship(order: Order) -> None:
        seen.append(order.id)

    for _ in range(2):
        seen.clear()
        await sql.execute("insert into orders values (1, 'copied')")
        async with app_of(server, ship, middleware=[Inbox()]).running():
            await eventually(lambda: seen == [1])
            await sql.execute("insert into orders values (2, 'changed')")
            await eventually(lambda: seen == [1, 2])
        await eventually(lambda: sql.fetchval(f"select not bool_or(active) {slots}"))
        await sql.execute(f"select pg_drop_replication_slot(slot_name) {slots}")
        await sql.execute("drop table orders; create table orders (id int primary key, item text not null)")
