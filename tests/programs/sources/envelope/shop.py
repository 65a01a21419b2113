"""A decorator that is a class, and returns another type than its handler."""

import asyncio
import functools

from streamfw import App, subscriber


class Enveloped:
    def __init__(self, handler):
        functools.update_wrapper(self, handler)
        self.handler = handler

    async def __call__(self, *arguments) -> dict[str, int]:
        return {"data": await self.handler(*arguments)}


@subscriber("prices")
@Enveloped
async def price(item: str) -> int:
    return len(item)


async def main() -> None:
    async with App(price, name="shop").running() as app:
        print(await app.request(price, "tea"))


asyncio.run(main())
