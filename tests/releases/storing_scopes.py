"""A process whose inboxes take their scope from a member of a `StrEnum`. It prints how many of them let an id pass.

A mark's tag hashes the `repr` of the scope, so converting the member to text would forget all marks.
"""

import asyncio
import sys
from enum import StrEnum

from streamfw import App, subscriber
from streamfw.inbox import Inbox
from tests.releases.storing import until

Service = StrEnum("Service", {"SHOP": "shop"})


async def charges(url, number, name, scope):
    handled = []

    @subscriber(f"orders-{number}", group="billing", middleware=[Inbox(scope=scope)])
    async def charge(order: int) -> None:
        handled.append(order)

    async with App(charge, name=name, broker=url).running() as app:
        await app.publish(f"orders-{number}", 1, message_id="first")
        await until(lambda: app.snapshot().subscribers[0].counters.get("acked"))
    return len(handled)


async def main(url):
    cases = [("shop", Service.SHOP), (Service.SHOP, None)]
    print(*[await charges(url, number, *case) for number, case in enumerate(cases)])


asyncio.run(main(sys.argv[1]))
