"""Every key is handled in order and exactly once, over all processes, whatever happens to them."""

from pathlib import Path

import pytest

from tests.faults.order import order_run
from tests.services.postgres import Postgres

pytestmark = pytest.mark.xdist_group("more-faults")


@pytest.mark.slow
@pytest.mark.postgres
async def test_keys_stay_in_order_over_all_processes(database: Postgres, tmp_path: Path) -> None:
    run = await order_run(database, tmp_path, seed=3, per_key=30, events=15)
    assert run.wrong == ""
    assert run.events["killed"] >= 3
