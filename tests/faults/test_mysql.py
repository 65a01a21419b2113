"""A part of the soak suite `mysql`."""

import pytest

from tests.faults.mysql import mysql_run
from tests.services import mysql

pytestmark = pytest.mark.xdist_group("more-faults")


async def test_kills_and_cuts_lose_nothing(services_directory, tmp_path):
    with mysql.own(services_directory) as server:
        counts = await mysql_run(server, tmp_path, seed=1, faults=6)
    assert counts["kills"] and len(counts["faults"]) == 3
