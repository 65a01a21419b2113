"""Like `storing`, for the queues of a template: ``storing_tenants.py store|open URL PREFIX``."""

import asyncio
import json
import sys

from streamfw import App, DeadLetter, Template, subscriber
from tests.releases.storing import until

phase, url, prefix = sys.argv[1:]
TENANTS = ("acme", "globex")
handled = []


async def refund(order: int, tenant: str):
    handled.append(["refund", tenant, order])
    if phase == "store":
        await asyncio.Event().wait()  # until the drain gives the letter back


@subscriber(Template(prefix + ".{tenant}"), on_dead_letter=refund)
async def ship(order: int, tenant: str):
    if order == 0:
        raise DeadLetter("no way")
    handled.append(["ship", tenant, order])


async def main():
    async with App(ship, name=prefix, broker=url, drain_timeout=1).running() as app:
        await asyncio.gather(*(app.subscribe(ship, tenant=tenant) for tenant in TENANTS))
        if phase == "store":
            await app.publish_many(f"{prefix}.acme", [0, 1])
            await app.publish(f"{prefix}.globex", 1)
        await until(lambda: len(handled) >= 3)
    if phase == "store":
        async with App(broker=url).running() as web:
            for tenant in TENANTS:
                await web.publish(f"{prefix}.{tenant}", 2)
    print(json.dumps(handled))


asyncio.run(main())
