"""A slice of the soak suite ``postgres-wal-tables``."""

import pytest

from tests.faults.wal_tables import tables_run

pytestmark = pytest.mark.xdist_group("faults")


@pytest.mark.long
@pytest.mark.cases("repetition", fixture="database")  # another version
@pytest.mark.timeout(300)
@pytest.mark.parametrize(("fixture", "first"), [("database", 0), ("database15", 1000)])
async def test_a_mirror_equals_any_table(request, fixture, first):
    await tables_run(request.getfixturevalue(fixture), range(first, first + 15))
