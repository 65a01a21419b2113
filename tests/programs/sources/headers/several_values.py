"""A handler that expects a header to be a list, and so cannot take its text."""

import asyncio
from typing import Annotated

from streamfw import App, Header, subscriber


async def report(error: Annotated[str, Header("streamfw-error")]) -> None:
    print(error)


@subscriber("orders", attempts=3, on_dead_letter=report)
async def ship(tags: Annotated[list[str], Header("tags")]) -> None:
    print(list(tags))


async def send() -> None:
    async with App(name="shop").running(subscribe=False) as app:
        await app.publish("orders", None, headers={"tags": "gift"})


asyncio.run(send())
App(ship, name="shop").run()
