"""A process whose names are members of ``class Names(str, Enum)``. It publishes the ids that it gets, and handles them.

Its arguments are the URLs of a broker and a store, a value for the names, and ``keep`` if the enum follows the advice
of the build's refusal. Before it ends, it leaves the message ``left`` in its queue. It prints the ids that passed its
inbox, and those of the dead letters.
"""

import asyncio
import sys
from enum import Enum

from streamfw import App, DeadLetter, subscriber
from streamfw.inbox import Inbox
from tests.releases.storing import dead_letters_of


async def main(broker, store, value, choice, *ids):
    class Names(str, Enum):  # noqa: UP042
        __keep_stored_names__ = choice == "keep"
        ORDERS = f"orders-{value}"
        BILLING = f"billing-{value}"

    handled = []

    @subscriber(Names.ORDERS, middleware=[Inbox("db")])
    async def ship(text: str) -> DeadLetter | None:
        handled.append(text)
        return DeadLetter("no tea") if text.startswith("bad") else None

    app = App(ship, name=Names.BILLING, brokers={"default": broker, "db": store})
    async with app.running(), asyncio.timeout(90):
        for text in ids:
            await app.publish(Names.ORDERS, text, message_id=text, key="one partition")
        counters = {}
        while not counters.get("dead"):
            await asyncio.sleep(0.01)
            counters = app.snapshot().subscribers[0].counters
    async with App(broker=broker).running() as other:
        await other.publish(Names.ORDERS, "left", message_id=f"left-after-{ids[-1]}", key="one partition")
        letters = await (
            await dead_letters_of(other.connection(), app.build().subscribers[0].subscription.listed_at)
        ).list()
    print(*handled, "|", *sorted(letter.message_id for letter in letters if letter.message_id.endswith(value)))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
