"""A slice of the soak suite ``own-table-shapes``."""

import pytest

from .kit import Postgres
from .postgres_shapes import PostgresShape
from .trials import try_tables

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.mark.repetition
@pytest.mark.cases("repetition", db="postgres")  # another form of the same
async def test_each_row_of_any_table_is_handled(db):
    await try_tables(db, [*range(11), 211])  # that one has a question mark in the name of a value


@pytest.mark.long
@pytest.mark.parametrize(
    ("fixture", "first"), [("database", 0), pytest.param("database15", 1000, marks=pytest.mark.repetition)]
)
async def test_each_row_of_any_table_of_postgres_is_handled(request, fixture, first):
    with Postgres(request.getfixturevalue(fixture)) as db:
        await try_tables(db, range(first, first + 15), PostgresShape)
