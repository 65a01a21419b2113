"""Routing keys in the outbox. A release stores them for today's relay, and a supported one also relays today's."""

import asyncio

import pytest

from streamfw import App, Message, subscriber
from streamfw.outbox import Outbox
from streamfw_rabbit import Exchange, RabbitQueue, RoutingKey
from tests.helpers import eventually

from .conftest import since

pytestmark = [pytest.mark.slow, pytest.mark.rabbit, pytest.mark.xdist_group("releases")]

RELAY = """
import asyncio, sys
from streamfw import App
from streamfw.administration import Administration

async def main():
    async with App(name="users", brokers={"default": sys.argv[1], "db": sys.argv[2]}, store="db").running() as app:
        store = Administration.of(app.connection("db"))
        async with asyncio.timeout(100):
            while any(queue.waiting or queue.in_work for queue in await store.queues()):
                await asyncio.sleep(0.05)

asyncio.run(main())
"""


async def test_a_relay_of_the_release_routes_the_message(release, rabbit, tmp_path):
    brokers = {"default": rabbit.url, "db": f"sqlite:///{tmp_path}/store.db"}
    mail, seen = App(name="mail", broker=rabbit.url), []

    @mail.subscriber(RabbitQueue("mail", exchange=Exchange("events"), bind="#"))
    async def send(user: int, event: RoutingKey) -> None:
        seen.append(event)

    async with mail.running():
        async with App(
            name="users", brokers=brokers, store="db", outbox=Outbox(always=True, relay=False)
        ).running() as app:
            await app.publish("events", 1, key=7, routing_key="user.created")
        await asyncio.to_thread(release.then, "-c", RELAY, *brokers.values())
        await eventually(lambda: seen)
    assert seen == ["user.created"]


STORING = """
import asyncio, sys
from streamfw import App
from streamfw.outbox import Outbox

async def main():
    brokers = {"default": sys.argv[1], "db": sys.argv[2]}
    async with App(name="users", brokers=brokers, store="db", outbox=Outbox(always=True, relay=False)).running() as app:
        await app.publish("events", 1, key=7, routing_key="user.created")

asyncio.run(main())
"""


@since("1a03d5db")
async def test_a_stored_message_keeps_its_key_and_its_routing_key(release, rabbit, tmp_path):
    brokers = {"default": rabbit.url, "db": f"sqlite:///{tmp_path}/store.db"}
    seen = []

    @subscriber(RabbitQueue("mail", exchange=Exchange("events"), bind="user.*"))
    async def send(message: Message, event: RoutingKey) -> None:
        seen.append((message.key, event))

    async with App(send, name="mail", broker=rabbit.url).running():
        await asyncio.to_thread(release.then, "-c", STORING, *brokers.values())
        assert seen == []
        async with App(name="users", brokers=brokers, store="db").running():
            await eventually(lambda: seen)
    assert seen == [("7", "user.created")]
