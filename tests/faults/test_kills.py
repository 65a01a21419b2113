"""The slice of the kill suite that every run of the tests takes."""

from pathlib import Path

import pytest

from tests.faults.kills import kill_run
from tests.services.postgres import Postgres

pytestmark = pytest.mark.xdist_group("more-faults")


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.postgres
@pytest.mark.cases("repetition", form="journal")  # another form of the same
@pytest.mark.parametrize("form", ["lease", "rowlock", "journal"])
async def test_five_killed_workers_lose_nothing(database: Postgres, tmp_path: Path, form: str) -> None:
    run = await kill_run(database.dsn, tmp_path, seed=1, messages=2_000, kills=5, form=form)
    assert run.verdict.good, run.verdict
    assert run.verdict.handled == run.verdict.published == 2_000
    assert run.kills == 5
    assert run.left == 0
