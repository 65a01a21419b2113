"""Purging a table of the service whose rows are held by advisory locks."""

import pytest

from streamfw import discarding
from streamfw.broker import Subscription
from streamfw_postgres import PostgresBroker, QueueTable

pytestmark = pytest.mark.slow


@pytest.mark.sampled
@pytest.mark.parametrize("key", [None, "customer"])
async def test_a_row_that_a_process_holds_stays(database, migrated, key):
    table = QueueTable("job", id="id", form="advisory", key=key)
    subscription = Subscription("job", "shop", source=table, ordered_by=key and "key")
    sql = await database.connect()
    try:
        await sql.execute("""
            create table job (id int primary key, customer text); create index on job (customer, id);
            insert into job values (1, 'ann')""")
        async with PostgresBroker(database.dsn).connect() as connection:
            assert await connection.create_group(subscription, [subscription]) is None
            source = await connection.open(subscription)
            assert len(await source.fetch(1, 1000)) == 1
            await sql.execute("insert into job values (2, 'bob'), (3, null)")
            removed = await discarding.purge(connection, subscription)
        assert (removed.count, removed.claimed) == (2, 1)
        assert [row["id"] for row in await sql.fetch("select id from job")] == [1]
    finally:
        await sql.close()
