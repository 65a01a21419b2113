"""The memory broker with more keys than it remembers, or more waiting messages than a subscriber holds."""

from streamfw import App, Backoff, Message, subscriber
from tests.helpers import eventually


async def test_a_unique_key_that_waits_outlasts_a_flood_of_finished_ones():
    handled = []

    @subscriber("orders")
    async def ship(order: int) -> None:
        handled.append(order)

    async with App(ship, broker="memory://").running() as app:
        await app.publish_unique("orders", -1, "delayed", delay=600)
        await app.publish_unique("orders", -2, "in its window", window=600)
        for first in range(0, 1300, 100):
            for order in range(first, first + 100):
                await app.publish_unique("orders", order, str(order))
            await eventually(lambda: len(handled) == first + 101)  # noqa: B023 - it is called at once
        again = [await app.publish_unique("orders", 0, key) for key in ("delayed", "in its window", "0")]
    assert [one.how == "new" for one in again] == [False, False, True]


async def test_keys_that_wait_for_a_retry_leave_room_for_others():
    handled = []

    @subscriber("orders", ordered_by="key", prefetch=4, held=4, backoff=Backoff(first=3600, max=3600))
    async def ship(message: Message) -> None:
        if message.key != "good":
            raise ValueError(message.key)
        handled.append(message.key)

    async with App(ship, broker="memory://").running() as app:
        for number in range(40):
            await app.publish("orders", number, key=f"bad{number % 10}")
        await app.publish("orders", 0, key="good")
        await eventually(lambda: handled)
