"""Prints each body as a handler gets it. A factory makes the handlers, so they share their name and their code."""

import asyncio

from pets import ANNOTATIONS_AND_BODIES

from streamfw import App

app = App(name="pets")


def subscribe(queue, annotation):
    @app.subscriber(queue)
    async def describe(value: annotation) -> str:
        return repr(value)


async def main() -> None:
    for number, (annotation, _) in enumerate(ANNOTATIONS_AND_BODIES):
        subscribe(f"pets.{number}", annotation)
    async with app.running():
        for number, (_, body) in enumerate(ANNOTATIONS_AND_BODIES):
            print(await app.request(f"pets.{number}", body, str))


asyncio.run(main())
