"""The slice of the outage suite that every run of the tests takes."""

from typing import Literal

import pytest

from tests.faults.outages import outage_run
from tests.services.postgres import OwnPostgres

pytestmark = pytest.mark.xdist_group("more-faults")


@pytest.mark.long
@pytest.mark.postgres
@pytest.mark.cases("repetition", form="rowlock")  # another form of the same
@pytest.mark.parametrize("form", ["lease", "rowlock"])
async def test_transactional_handlers_take_effect_once_through_outages(
    own_durable_postgres: OwnPostgres, form: Literal["lease", "rowlock"]
) -> None:
    run = await outage_run(own_durable_postgres, seed=5, messages=600, faults=3, away=3.0, locked=3.0, form=form)
    assert (run.lost, run.strangers, run.dead) == (set(), set(), 0)
    assert run.faults.total() == 3
    assert 0 < run.most_backends <= 20, "a locked table costs no connections"
