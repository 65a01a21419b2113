"""A process whose names are members of ``class Names(str, Enum)``. It publishes the ids that it gets, and handles them.

It prints the ids that passed its inbox, those of the dead letters, and what became of its unique message.
"""

import asyncio
import sys
from enum import Enum

from streamfw import App, DeadLetter, subscriber
from streamfw.inbox import Inbox

Names = Enum("Names", {"ORDERS": "orders", "LATER": "later", "BILLING": "billing", "ADA": "ada", "DB": "db"}, type=str)


async def main(broker, store, *ids):
    handled = []

    @subscriber(Names.ORDERS, group=Names.BILLING, middleware=[Inbox(Names.DB)])
    async def ship(text: str) -> DeadLetter | None:
        handled.append(text)
        return DeadLetter("no tea") if text.startswith("bad") else None

    @subscriber(Names.LATER)
    async def remind(text: str) -> None: ...

    app = App(ship, remind, name=Names.BILLING, brokers={"default": broker, "db": store}, store="db")
    async with app.running(), asyncio.timeout(90):
        for count, text in enumerate(ids, 1):
            await app.publish(Names.ORDERS, text, message_id=text, key=Names.ADA)
            counters = {}
            while counters.get("acked", 0) + counters.get("dead", 0) < count:
                await asyncio.sleep(0.01)
                counters = app.snapshot().subscribers[0].counters
        placed = await app.publish_unique(Names.LATER, "hello", Names.ADA, delay=3600)
    async with App(broker=broker).running() as reader:
        letters = await (await reader.connection().dead_letters(f"{Names.ORDERS}.dead")).list()
    print(*handled, "|", *sorted(letter.message_id for letter in letters), "|", placed.how)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
