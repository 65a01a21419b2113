"""A process of a supported release and one of today's code list each other."""

import asyncio

import pytest

from streamfw import App, subscriber
from streamfw.administration.stored_reports import read_stored_reports
from tests.features.jobs.kit import store_url
from tests.helpers import eventually

from .conftest import RELEASES

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("releases")]

LISTED = """
import asyncio, sys
from streamfw import App, subscriber
from streamfw.observe.stored_reports import read_stored_reports

done = asyncio.Event()

@subscriber("ends")
async def end(order: int) -> None:
    done.set()

async def main():
    async with asyncio.timeout(100), App(end, name="old", broker=sys.argv[1]).running() as app:
        await done.wait()
        while not await read_stored_reports(app.connection(), "new", "default"):
            await asyncio.sleep(0.05)

asyncio.run(main())
"""


@pytest.mark.parametrize("kind", ["sqlite", "postgres", "mysql"])
async def test_each_lists_the_other(release, kind, request):
    url = store_url(kind, request)

    @subscriber("parcels")
    async def pack(order: int) -> None: ...

    async with App(pack, name="new", broker=url).running() as app:
        old = asyncio.create_task(asyncio.to_thread(release.then, "-c", LISTED, url))
        (listed,) = await eventually(lambda: read_stored_reports(app.connection(), "old", "default"), 100)
        await app.publish("ends", 1)
        await old
    assert listed.report.activity.version == f"{RELEASES[release.name]}.0"
