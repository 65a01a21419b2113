"""A part of the soak suite `mysql`."""

import pytest

from tests.faults.mysql import KILL, Fault, Run, cause_of, mysql_run
from tests.services import mysql

pytestmark = pytest.mark.xdist_group("more-faults")


@pytest.mark.mysql
async def test_kills_and_cuts_lose_nothing(services_directory, tmp_path):
    with mysql.own(services_directory) as server:
        # Beside other tests, a short lease can end without a fault.
        counts = await mysql_run(server, tmp_path, seed=1, faults=6, require_causes=False)
    assert counts["kills"] and len(counts["faults"]) == 3


@pytest.mark.parametrize(
    ("name", "later", "fault", "cause"),
    [
        ("lease", 16, Fault(KILL, 11.1, 11.1, pid=1), KILL),
        ("lease", 16, Fault(KILL, 11.1, 11.1, pid=2), None),  # another process
        ("lease", 12, Fault(KILL, 11.1, 11.1, pid=1), None),  # the lease still ran
        ("rowlock", 12, Fault("connections cut", 11.1, 11.1), "connections cut"),
        ("rowlock", 12, Fault("connections cut", 9, 9), None),  # before the publish
        ("rowlock", 12, Fault("connections cut", 13, 13), None),  # after the repeat
        ("rowlock", 30, Fault("connections cut", 20, 20), None),  # long after the first run
    ],
)
def test_a_repeat_needs_a_fault_that_hit_its_first_run(name, later, fault, cause):
    assert cause_of(name, 10, Run(11, pid=1), Run(later, pid=3), [fault]) == cause
