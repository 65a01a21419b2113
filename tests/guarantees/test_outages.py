"""Outages repeat nothing that has a lease."""

import asyncio
import re

from .cell import CELLS, cells
from .links import link_of

LEASED = [name for name in CELLS if re.match(r"sqlite|redis|stored_redis|shared|\w+_(lease|fair)", name)]
# Without an order, and on a server whose outage shows as an error. A shared reader's journal ends leases by itself.
SPARED = [name for name in LEASED if name.endswith("-none") and not name.startswith(("sqlite", "shared"))]


async def assert_runs_once(cell, link, outage, after):
    """Interrupt the link for `outage` seconds, `after` seconds after some long handlers have begun."""
    items = await cell.publish(*cell.items(3, act="hold"))
    await cell.until("the handlers run", lambda: all(map(cell.begins, items)))
    await asyncio.sleep(after)
    await link.fail()
    await asyncio.sleep(outage)
    await link.heal()
    await cell.until("all members work again", lambda: all(cell.states().values()))
    await cell.fence()
    await cell.start()  # it claims at once, so it finds any lease that has ended
    await cell.fence()
    await cell.stay_quiet()
    cell.open_gate()
    await cell.until_handled(items)
    assert [cell.attempts(item) for item in items] == [[1]] * 3


@cells("sqlite_lease-key", LEASED)
async def test_an_outage_that_is_shorter_than_the_lease_repeats_nothing(cell):
    async with link_of(cell) as (link, start_behind_link):
        await start_behind_link(lease=6, workers=8)
        await start_behind_link(lease=6, workers=8)
        await assert_runs_once(cell, link, outage=5, after=1.5)


@cells("postgres_lease-none", SPARED)
async def test_a_longer_outage_of_all_processes_repeats_nothing_without_an_order(cell):
    async with link_of(cell) as (link, start_behind_link):
        await start_behind_link(lease=4, workers=8)
        await start_behind_link(lease=4, workers=8)
        await assert_runs_once(cell, link, outage=6, after=0)
