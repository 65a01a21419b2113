"""A slice of the soak suite ``own-tables``."""

import pytest

from tests.faults.own_faults import OwnRun
from tests.faults.own_member import SUBSCRIBERS

pytestmark = [pytest.mark.timeout(300), pytest.mark.xdist_group("more-faults")]


@pytest.mark.long
@pytest.mark.postgres
@pytest.mark.cases("repetition", form=["token", "advisory", "standard"])  # another form of the same
@pytest.mark.parametrize("form", SUBSCRIBERS)
async def test_faults_lose_nothing(database, tmp_path, form):
    run = OwnRun(database, tmp_path, 1, form)
    judged = await run.run(faults=4)
    assert not judged.faults
    assert judged.handled == judged.published > 0
    assert len(run.faults) == 4
