"""The log is read from a standby, so that the primary does not decode it."""

import pytest

from streamfw import App, subscriber
from streamfw.errors import BrokerRefused
from streamfw_postgres import Change, PostgresBroker, Wal
from tests.helpers import eventually
from tests.services.postgres_pair import pair

from .kit import Order


@pytest.mark.long
async def test_changes_arrive_from_the_standby() -> None:
    """Also existing rows, which are copied from the primary."""
    copy: dict[int, str] = {}

    @subscriber(Wal("orders", snapshot=True), ordered_by="key")
    async def handle(change: Change[Order]) -> None:
        if change.after is not None:
            copy[change.after.id] = change.after.item

    async with pair() as servers:
        admin, other = servers.primary, servers.standby
        await admin.execute("create table orders (id int primary key, item text not null)")
        await admin.execute("insert into orders select g, 'old' from generate_series(1, 2000) g")
        broker = PostgresBroker(admin.facts.dsn, auto_migrate=True, log_host=servers.log_host)
        app = App(handle, name="default", broker=broker)
        with pytest.raises(BrokerRefused, match="hot_standby_feedback = on"):
            async with app.running():
                pass
        await servers.configure()
        async with app.running():
            await admin.execute("update orders set item = 'new' where id % 2 = 0")
            await admin.execute("insert into orders values (0, 'last')")
            await eventually(lambda: len(copy) == 2001)
            await eventually(lambda: sum(item == "new" for item in copy.values()) == 1000)
            active = "select count(*) from pg_replication_slots where active and plugin = 'pgoutput'"
            assert (await other.fetchval(active), await admin.fetchval(active)) == (1, 0)
            assert app.health().ok
        await admin.execute("insert into orders values (-1, 'while it was away')")
        async with app.running():
            await eventually(lambda: -1 in copy)


def test_mistakes() -> None:
    for place in ("replica:port", "postgres://replica", "a,b"):
        with pytest.raises(ValueError, match="log_host="):
            PostgresBroker("postgres://localhost/shop", log_host=place)
    with pytest.raises(ValueError, match="log_host="):
        PostgresBroker("postgres+embedded://data", log_host="replica")
