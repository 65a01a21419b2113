"""A process that reads a pattern with an inbox in each mode. It gets ``name:id`` pairs, and prints the handled ones."""

import asyncio
import sys

from streamfw import App, subscriber
from streamfw.inbox import Inbox
from streamfw_nats import NatsConsumer

MODES = ("transactional", "done", "claim")


async def handle_all(mode, broker, store, sent):
    handled = []

    @subscriber(NatsConsumer("orders.*", stream="SHOP", durable="billing"), transactional=mode == "transactional")
    async def handle(text: str) -> None:
        handled.append(text)

    app = App(handle, name=mode, brokers={"default": broker, "db": store}, store="db", middleware=[Inbox("db", mode)])
    async with app.running(), asyncio.timeout(90):
        for count, text in enumerate(sent, 1):
            name, identity = text.split(":")
            await app.publish(f"orders.{name}", text, message_id=identity)
            while app.snapshot().subscribers[0].counters["acked"] < count:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
    return " ".join(handled)


if __name__ == "__main__":
    for each in MODES:
        print(asyncio.run(handle_all(each, *sys.argv[1:3], sys.argv[3:])))
