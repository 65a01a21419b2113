"""Describes the errors of a handler in a child process, as middleware in the parent sees them."""

import asyncio

from billing import CAUSES, charge, describe

from streamfw import Ack, App, Message, Next, subscriber


async def report(message: Message, call_next: Next) -> object:
    try:
        return await call_next(message)
    except Exception as error:
        describe(error)
        return Ack()


@subscriber("payments", run_in="process", middleware=[report])
def pay(cause: str) -> None:
    charge(cause)


async def send() -> None:
    async with App(name="shop").running(subscribe=False) as app:
        await app.publish_many("payments", CAUSES)


if __name__ == "__main__":
    asyncio.run(send())
    App(pay, name="shop").run()
