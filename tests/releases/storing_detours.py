"""Like `storing_marks`, for RabbitMQ. A message that ends with ``:detour`` first passes the queue's retry loop."""

import asyncio
import json
import sys

from streamfw import App, Reject, subscriber
from streamfw.inbox import Inbox
from streamfw_rabbit import RabbitQueue


async def reject_first(message, call_next):
    if b":detour" in message.body and message.routing_key != "payment.again":
        raise Reject
    return await call_next(message)


async def handle_all(mode, broker, store, options, *sent):
    handled = []

    @subscriber(RabbitQueue("payments", declare="passive"), dead_letter=None, transactional=mode == "transactional")
    async def handle(text: str) -> None:
        handled.append(text)

    inbox = Inbox("db", mode, key=lambda message: f"{mode} {message.message_id}", **json.loads(options))
    app = App(handle, brokers={"default": broker, "db": store}, store="db", middleware=[reject_first, inbox])
    async with app.running(), asyncio.timeout(90):
        for count, text in enumerate(sent, 1):
            name, identity, *_ = text.split(":")
            await app.publish("events", text, key=f"payment.{name}", message_id=identity)
            while app.snapshot().subscribers[0].counters["acked"] < count:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
    return " ".join(handled)


if __name__ == "__main__":
    for each in ("transactional", "done", "claim"):
        print(asyncio.run(handle_all(each, *sys.argv[1:])))
