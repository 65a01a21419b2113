"""Prints each body as a handler gets it."""

import asyncio

from models import MODELS_AND_BODIES

from streamfw import App

app = App(name="shop")


def subscribe(model):
    @app.subscriber(model.__name__)
    async def describe(value: model) -> str:
        return repr(value)


async def main() -> None:
    for model, _ in MODELS_AND_BODIES:
        subscribe(model)
    async with app.running():
        for model, body in MODELS_AND_BODIES:
            print(await app.request(model.__name__, body.encode(), str))


asyncio.run(main())
