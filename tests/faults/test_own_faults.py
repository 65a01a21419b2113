"""Slices of the soak suites ``own-tables`` and ``own-table-shapes``."""

import pytest

from tests.faults.own_faults import OwnRun
from tests.faults.own_member import SUBSCRIBERS
from tests.faults.own_tables import own_tables_run

pytestmark = pytest.mark.timeout(300)


@pytest.mark.parametrize(("fixture", "first"), [("database", 0), ("database15", 1000)])
async def test_each_row_of_any_table_is_handled(request, fixture, first):
    await own_tables_run(request.getfixturevalue(fixture), range(first, first + 15))


@pytest.mark.parametrize("form", SUBSCRIBERS)
async def test_faults_lose_nothing(database, tmp_path, form):
    run = OwnRun(database, tmp_path, 1, form)
    judged = await run.run(faults=4)
    assert not judged.faults
    assert judged.handled == judged.published > 0
    assert len(run.faults) == 4
