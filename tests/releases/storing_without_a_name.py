"""Like `storing`, for an app that had no name: ``storing_without_a_name.py store|open BROKER STORE QUEUE [NAME]``.

The second phase gets the output of the first as its input.
"""

import asyncio
import json
import sys
import time
from datetime import datetime

from streamfw import App, every, subscriber
from streamfw.inbox import Inbox
from streamfw.jobs import Jobs
from streamfw.outbox import Outbox
from tests.releases.storing import until

phase, broker, store, queue, *name = sys.argv[1:]
OPTIONS = {"broker": broker} if broker == store else {"brokers": {"default": broker, "db": store}, "store": "db"}
if name:
    OPTIONS["name"] = name[0]
jobs = Jobs(f"{queue}-jobs")
orders = []
ticks = []


@subscriber(queue, ordered_by="key", middleware=[Inbox()])
async def ship(order: str):
    orders.append(order)


@subscriber(f"{queue}-jobs")
async def shout(text: str) -> str:
    return text.upper()


@every(seconds=1, missed="all")
async def tick(at: datetime):
    ticks.append(at.timestamp())


worker = App(ship, shout, tick, components=[jobs], **OPTIONS)


async def store_all():
    """One order is handled, and a copy of it waits with a second order. One job is done, and one waits."""
    async with worker.running():
        await worker.publish(queue, "handled", key="k", message_id="first")
        assert await jobs.result(await worker.publish(f"{queue}-jobs", "done", message_id="done"), str) == "DONE"
        await until(lambda: orders and ticks)
    outbox = None if broker == store else Outbox(relay=False)
    async with App(components=[jobs], outbox=outbox, **OPTIONS).running() as web:
        await web.publish(queue, "copy", key="k", message_id="first")
        await web.publish(queue, "waiting", key="k")
        await web.publish(f"{queue}-jobs", "waiting", message_id="waiting")
    await asyncio.sleep(1)  # so that the schedule misses a run
    return ticks


async def open_all():
    earlier_ticks = json.load(sys.stdin)
    start = time.time()

    def has_every_tick():
        seconds = {round(at - min(earlier_ticks)) for at in earlier_ticks + ticks}
        return ticks and max(ticks) > start and seconds == set(range(max(seconds) + 1))

    async with worker.running():
        await worker.publish(queue, "new", key="k")
        await until(lambda: "new" in orders)
        results = [await jobs.result(id, str, timeout=90) for id in ("done", "waiting")]
        await until(has_every_tick)
    return {"orders": orders, "results": results, "made up for missed runs": min(ticks) < start}


print(json.dumps(asyncio.run(store_all() if phase == "store" else open_all())))
