"""A slice of the soak suite ``postgres-wal-operators``."""

import pytest

from tests.faults.wal_operators import operators_run, steps_of

pytestmark = pytest.mark.xdist_group("faults")

KNOWN = [
    (0, [("rename key", "stopped"), ("drop domain", "behind"), ("table leaves", "stopped"), ("restore", "behind")]),
    (4, [("widen key", "behind"), ("reuse name", "stopped"), ("operation leaves", "running"), ("restore", "running")]),
]


@pytest.mark.long
@pytest.mark.postgres
@pytest.mark.timeout(300)
async def test_each_message_is_that_of_a_reader_without_lag_or_the_gap_is_reported(own_postgres):
    counts = await operators_run(own_postgres, [*KNOWN, (2, steps_of(2)[-3:])])
    assert counts["reported gaps"] >= 2
