"""A worker of a release: it sweeps, prunes, handles members, and ends the final message of the set with this id."""

import asyncio
import sys
from datetime import timedelta

from streamfw.store.jobs import Record

from streamfw import App, subscriber
from streamfw.jobs import Finished, Jobs, JobStore


async def main(url, id):
    jobs, sums = Jobs("pages", keep=timedelta(seconds=60)), []

    @subscriber("pages")
    async def page(number: int) -> int:
        return number

    @subscriber("merge")
    async def merge(finished: Finished[None]) -> int:
        sums.append(sum([await jobs.result(one, int) for one in finished.done]))
        return sums[-1]

    async with App(page, merge, broker=url, components=[jobs]).running() as app:
        records = JobStore.of(app.connection()).jobs()
        await records.add([Record("old", "clock", "done", keep=-1.0)])
        while await records.read(["old"]):  # noqa: ASYNC110, only the store knows
            await asyncio.sleep(0.02)
        assert await jobs.result(await app.publish("pages", 5), int) == 5
        assert not await records.close(id, 0.0, 0.0), "as a process does that has found the set complete too"
        assert (await jobs.result(id, int), sums, (await jobs.get(id)).members) == (3, [3], {"done": 2})


asyncio.run(main(*sys.argv[1:]))
