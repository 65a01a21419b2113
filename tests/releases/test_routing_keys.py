"""Routing keys in the outbox. A release stores them for today's relay."""

import asyncio

import pytest

from streamfw import App, Message, subscriber
from streamfw_rabbit import Exchange, RabbitQueue, RoutingKey
from tests.helpers import eventually

from .conftest import since

pytestmark = [pytest.mark.slow, pytest.mark.rabbit]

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
