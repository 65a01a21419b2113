"""Each change of a table has its effect once and in order, whichever process dies."""

from pathlib import Path

import pytest

from tests.faults.wal import wal_run
from tests.faults.wal_member import Mode
from tests.services.postgres import OwnPostgres

pytestmark = pytest.mark.xdist_group("faults")


@pytest.mark.slow
@pytest.mark.postgres
@pytest.mark.cases("repetition", mode=["shards", "fanout"])  # another form of the same
@pytest.mark.parametrize("mode", ["leader", "shards", "fanout"])
async def test_changes_have_their_effect_once_and_in_order(
    own_durable_postgres: OwnPostgres, tmp_path: Path, mode: Mode
) -> None:
    server = own_durable_postgres
    run = await wal_run(server.facts, tmp_path, seed=2, versions=20, faults=3, mode=mode, server=server)
    assert run.wrong == ""
    assert run.faults == {"killed": 1, "log connections ended by the server": 1, "servers killed": 1}
