"""A worker that kills itself: in the first attempt after its report is stored, and then at once."""

import asyncio
import os
import signal
import sys

from streamfw import App, subscriber
from streamfw.jobs import Jobs, JobStore, Progress
from streamfw.jobs.history import current_details
from streamfw.jobs.keys import report_key


class Detailed(Jobs):
    detailed = True


@subscriber("work", attempts=1)
async def work(number: int, progress: Progress) -> None:
    print(attempt := len(current_details().history), flush=True)
    while attempt == 1 and not await JobStore.of(app.connection()).jobs().read([report_key(progress.id)]):  # noqa: ASYNC110, only the store knows
        await asyncio.sleep(0.02)
    os.kill(os.getpid(), signal.SIGKILL)


async def main(url, identity):
    async with app.running():
        while (await jobs.get(identity)).state != "dead":  # noqa: ASYNC110, only the store knows
            await asyncio.sleep(0.02)


jobs = Detailed("work")
app = App(work, broker=sys.argv[1], name="shop", components=[jobs])
asyncio.run(main(*sys.argv[1:]))
