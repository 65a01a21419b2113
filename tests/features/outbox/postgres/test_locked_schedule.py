"""A schedule whose row another transaction has locked."""

import pytest

from streamfw import App, every
from tests.helpers import eventually


@pytest.mark.slow
async def test_it_is_reported_and_stops_no_other(url, sql):
    fired = []

    @every(seconds=1)
    async def locked() -> None: ...

    @every(seconds=1)
    async def free() -> None:
        fired.append(1)

    async with App(locked, free, name="default", broker=url).running() as app:
        async with sql.transaction():
            await sql.execute("select from streamfw.schedule where name like '%.locked' for update")
            await eventually(lambda: not app.health().ok)
            fired.clear()
            await eventually(lambda: len(fired) >= 2)
        await eventually(lambda: app.health().ok)
