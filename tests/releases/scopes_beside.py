"""A process whose inboxes have a scope or an app's name that is not text. It prints how many of them let an id pass."""

import asyncio
import sys
from enum import Enum
from pathlib import Path

from streamfw import App, subscriber
from streamfw.inbox import Inbox

Service = Enum("Service", {"SHOP": "shop"})


async def charges(url, number, name, scope):
    handled = []

    @subscriber(f"orders-{number}", group="billing", middleware=[Inbox(scope=scope)])
    async def charge(order: int) -> None:
        handled.append(order)

    app = App(charge, name=name, broker=url)
    async with app.running(), asyncio.timeout(90):
        await app.publish(f"orders-{number}", 1, message_id="first")
        while not app.snapshot().subscribers[0].counters.get("acked"):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    return len(handled)


async def main(url):
    cases = [("shop", Service.SHOP), (Service.SHOP, None), (7, None), (Path("shop"), None)]
    print(*[await charges(url, number, *case) for number, case in enumerate(cases)])


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
