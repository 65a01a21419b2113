import pytest

from tests.helpers import eventually


@pytest.fixture
async def sql(database):
    """A connection. Slots are dropped at the end, because they belong to the whole server."""
    connection = await database.connect()
    ours = "from pg_replication_slots where database = current_database()"
    try:
        yield connection
        await eventually(lambda: connection.fetchval(f"select count(*) = 0 {ours} and active"), 60)
        await connection.execute(f"select pg_drop_replication_slot(slot_name) {ours}")
    finally:
        await connection.close()
