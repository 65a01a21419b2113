"""Every effect happens once, from a transaction over the outbox and another broker to a transaction with the inbox.

Both services are killed while they work. Neither table has a unique column, so a second effect would show.
"""

from pathlib import Path

import pytest

from tests.faults.exactly_once import exactly_once_run
from tests.services.postgres import Postgres

pytestmark = pytest.mark.xdist_group("faults")


@pytest.mark.postgres
@pytest.mark.postgres15
@pytest.mark.cases("repetition", kind="rabbit")  # another form of the same
@pytest.mark.parametrize(("kind", "seed"), [("kafka", 1), ("rabbit", 2)])
async def test_every_effect_happens_once(
    kind: str, seed: int, database: Postgres, database15: Postgres, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    events = request.getfixturevalue(kind).url
    run = await exactly_once_run(database, database15, events, tmp_path, seed=seed, messages=300, kills=2)
    assert run.wrong == ""
    assert run.kills == {"seller": 1, "shipper": 1}
