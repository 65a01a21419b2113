"""The columns `input` and `history`, on the tables of 2c68d70f, which lack them."""

import asyncio
from contextlib import closing

import pytest

from streamfw import App
from streamfw.errors import BrokerRefused
from streamfw.jobs import Jobs
from tests.features.jobs.kit import Detailed

from .conftest import only
from .history import HERE
from .sql_databases import database_of

pytestmark = pytest.mark.slow


@pytest.mark.cases("repetition", kind=["mysql", "postgres"])  # other databases
@only("2c68d70f")
@pytest.mark.parametrize("kind", ["sqlite", "mysql", "postgres"])
async def test_details_need_their_migration(release, kind, request):
    url, unmigrated, connect = database_of(kind, request)
    old = (await asyncio.to_thread(release.then, HERE / "storing_a_job.py", url)).strip()
    plain = Jobs("work")
    jobs = Detailed("work")
    web = App(broker=unmigrated or url, components=[jobs])
    web.build()
    with closing(connect()) as using, pytest.raises(BrokerRefused, match=r"`history` and `input`.*manage.py migrate"):
        await jobs.details(old, using=using)
    if unmigrated is not None:
        with closing(connect()) as using, pytest.raises(BrokerRefused, match=f"streamfw {kind} migrate"):
            await web.publish("work", 3, using=using)
        for app in (web, App(broker=unmigrated, components=[plain])):
            with pytest.raises(BrokerRefused, match=f"streamfw {kind} migrate"):
                async with app.running():
                    pass

    async with App(broker=url, components=[jobs]).running():
        found = await jobs.details(old)
    assert (found.input, found.result, found.history) == (None, b"2", [])
