"""RabbitMQ's queues have either default of the delivery limit, and processes of both versions share them."""

import asyncio

import pytest

from streamfw import App, subscriber
from tests.helpers import eventually

pytestmark = [pytest.mark.slow, pytest.mark.rabbit, pytest.mark.xdist_group("releases")]

# Publishes an order, and handles none.
SHOP = """
import asyncio, sys
from streamfw import App, subscriber

@subscriber("orders", ordered_by="key")
async def ship(order: int) -> None:
    await asyncio.Event().wait()

@subscriber("mails")
async def send(order: int) -> None: ...

async def main():
    async with App(ship, send, name="shop", broker=sys.argv[1], drain_timeout=0.1).running() as app:
        await app.publish("orders", int(sys.argv[2]), key="k")

asyncio.run(main())
"""


def shop(url, shipped):
    @subscriber("orders", ordered_by="key")
    async def ship(order: int) -> None:
        shipped.append(order)

    @subscriber("mails")
    async def send(order: int) -> None: ...

    return App(ship, send, name="shop", broker=url)


async def test_the_queues_of_the_release_open_for_both(release, rabbit):
    shipped = []
    await asyncio.to_thread(release.then, "-c", SHOP, rabbit.url, "1")
    async with shop(rabbit.url, shipped).running():
        await asyncio.to_thread(release.then, "-c", SHOP, rabbit.url, "2")
        await eventually(lambda: len(shipped) == 2)
    assert shipped == [1, 2]


async def test_the_release_opens_new_queues_with_their_limit(release, rabbit):
    shipped = []
    async with shop(rabbit.url, shipped).running():
        await asyncio.to_thread(release.then, "-c", SHOP, f"{rabbit.url}?delivery_limit=1000000", "1")
        await eventually(lambda: shipped == [1])
