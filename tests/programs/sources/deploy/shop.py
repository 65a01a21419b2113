"""A service whose transactional handlers run for as long as the file `busy` exists."""

import asyncio
from pathlib import Path

from streamfw import App, subscriber


@subscriber("orders", transactional=True, workers=2)
async def ship(order: int) -> None:
    print("shipping", order)
    while await asyncio.to_thread(Path("busy").exists):  # noqa: ASYNC110 - another process removes the file
        await asyncio.sleep(0.05)


@subscriber("mails")
async def mail(order: int) -> None: ...


app = App(ship, mail, name="shop")
