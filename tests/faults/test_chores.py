"""Periodic work and chains of queues happen exactly once, whichever process dies."""

from pathlib import Path

import pytest

from tests.faults.chores import chores_run
from tests.services.postgres import Postgres

pytestmark = pytest.mark.xdist_group("more-faults")


@pytest.mark.long
@pytest.mark.postgres
async def test_chores_and_strikes_happen_once(database: Postgres, tmp_path: Path) -> None:
    run = await chores_run(database, tmp_path, seed=1, messages=200, kills=2)
    assert run.wrong == ""
    assert len(run.strikes) >= 3
