import pytest

from .kit import JOB


@pytest.fixture
async def db(database, migrated):
    """A connection to a database with the tables `job` and `effect`."""
    connection = await database.connect()
    try:
        await connection.execute(JOB)
        yield connection
    finally:
        await connection.close()
