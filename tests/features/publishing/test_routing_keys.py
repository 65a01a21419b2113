"""A routing key beside the key, and the exchange of a service that only publishes."""

import asyncio
from typing import Annotated

import aio_pika
import pytest

from streamfw import App, DeadLetter, Message, Publisher
from streamfw.errors import Rejected
from streamfw.outbox import Outbox
from streamfw.testing import TestApp
from streamfw_rabbit import Exchange, RabbitQueue, RoutingKey
from tests.helpers import eventually

EVENTS = Exchange("events", "topic")


def stored(url, directory):
    return {"brokers": {"default": url, "db": f"sqlite:///{directory}/store.db"}, "store": "db"}


@pytest.mark.sampled
@pytest.mark.parametrize("way", ["testapp", "rabbit", "rabbit_outbox"])
async def test_the_events_of_a_user_keep_their_order(way, request, tmp_path):
    url = "amqp://127.0.0.1:1" if way == "testapp" else request.getfixturevalue("rabbit").url
    app = App(name="mail", outbox=Outbox(always=way == "rabbit_outbox"), **stored(url, tmp_path))
    seen = []

    @app.subscriber(RabbitQueue("mail", exchange=EVENTS, bind="user.*"), ordered_by="key", workers=8)
    async def send(message: Message, event: RoutingKey) -> None:
        if event == "user.created":
            await asyncio.sleep(0.02)
        seen.append((message.key, event, "routing" in str(message.headers)))

    async with TestApp(app) if way == "testapp" else app.running():
        for user in range(20):
            for event in ("user.created", "order.placed", "user.deleted"):
                await app.publish("events", user, key=user, routing_key=event, allow_unroutable=True)
        await eventually(lambda: len(seen) >= 40)
    expected = [(str(user), event, False) for user in range(20) for event in ("user.created", "user.deleted")]
    assert sorted(seen, key=lambda entry: int(entry[0])) == expected


async def test_another_broker_refuses_a_routing_key(tmp_path):
    async with App(broker=f"sqlite:///{tmp_path}/a.db").running() as app:
        with pytest.raises(Rejected, match="has no routing keys"):
            await app.publish("events", 1, routing_key="user.created")


@pytest.mark.sampled
@pytest.mark.rabbit
@pytest.mark.parametrize("kind", ["topic", "direct", "fanout", "headers"])
@pytest.mark.parametrize("way", ["direct", "delayed", "handler"])
async def test_a_publisher_declares_its_exchange(kind, way, rabbit, tmp_path):
    events = Publisher(Exchange("events", kind))
    settings = stored(rabbit.url, tmp_path) if way == "delayed" else {"broker": rabbit.url}
    app = App(name="default", publishers=[] if way == "handler" else [events], **settings)
    if way == "handler":

        @app.subscriber("signups")
        async def announce(user: int, out: Annotated[Publisher[int], events]) -> None: ...

    async with app.running(), await aio_pika.connect(rabbit.url) as other:
        channel = await other.channel()
        queue = await channel.declare_queue("theirs", durable=True)
        await queue.bind("events", "user.created")
        await channel.declare_exchange("events", kind, durable=True)
        await app.publish("events", 1, key=7, routing_key="user.created", delay=0.01 * (way == "delayed"))
        message = await eventually(lambda: queue.get(fail=False))
    assert (message.routing_key, message.headers["x-streamfw-key"]) == ("user.created", "7")


@pytest.mark.rabbit
async def test_on_dead_letter_keeps_the_routes_of_another_clients_topology(rabbit, tmp_path):
    app, refunds = App(name="billing", **stored(rabbit.url, tmp_path)), []

    async def refund(order: int, event: RoutingKey) -> None:
        refunds.append(event)

    source = RabbitQueue("theirs", type="classic", declare="passive")

    @app.subscriber(source, dead_letter="dlx", on_dead_letter=refund, transactional=True)
    async def bill(order: int) -> None:
        raise DeadLetter

    async with await aio_pika.connect(rabbit.url) as other:
        channel = await other.channel()
        queue = await channel.declare_queue("theirs", durable=True)
        letters = await channel.declare_queue("failed", durable=True)
        await queue.bind(await channel.declare_exchange("events", "topic"), "#")
        await letters.bind(await channel.declare_exchange("dlx", "topic"), "order.*")
        async with app.running():
            for event in ("order.placed", "order.paid", "order.paid"):
                await app.publish("events", 1, message_id=1, key=7, routing_key=event)
                assert (await eventually(lambda: letters.get(fail=False, no_ack=True))).routing_key == event
    assert refunds == ["order.placed", "order.paid"]
