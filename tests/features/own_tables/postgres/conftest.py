import pytest

from tests.brokers.postgres.conftest import walks_count_as_quick  # noqa: F401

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
