"""aio-pika declares a system, publishes into it and reads from it. The page on moving replaces its consumer."""

import asyncio
import importlib
import json
from pathlib import Path
from types import SimpleNamespace

import aio_pika
import pytest

from streamfw import App, Message, Reject, subscriber
from streamfw.errors import Unroutable
from streamfw_rabbit import MessageProperties, RabbitQueue, RoutingKey
from tests.helpers import eventually
from tests.manual.blocks import ROOT, Page
from tests.manual.test_docs import empty_directory  # noqa: F401

ORDERS = RabbitQueue("orders", type="classic", declare="passive")


@pytest.fixture
async def system(rabbit, empty_directory, monkeypatch):  # noqa: F811
    monkeypatch.setenv("STREAMFW_BROKERS__DEFAULT__URL", rabbit.url)
    async with await aio_pika.connect(rabbit.url) as connection:
        channel = await connection.channel()

        async def collected(exchange, key):
            found = asyncio.Queue()
            queue = await channel.declare_queue(f"all-{exchange}", durable=True)
            await queue.bind(await channel.declare_exchange(exchange, "topic", durable=True), key)
            await queue.consume(found.put, no_ack=True)
            return found

        async def send(value, **properties):
            await channel.default_exchange.publish(aio_pika.Message(json.dumps(value).encode(), **properties), "orders")

        yield SimpleNamespace(
            events=await collected("events", "order.*"),
            letters=await collected("failed", "#"),
            orders=await channel.declare_queue("orders", durable=True, arguments={"x-dead-letter-exchange": "failed"}),
            send=send,
        )


async def test_the_handler_works_beside_the_old_consumer_and_then_alone(system):
    Page(ROOT / "docs/migrating/from-aio-pika-or-aiokafka.md").write(Path())
    by_old = []

    async def old(message):
        async with message.process():
            order = json.loads(message.body)
        by_old.append(order["id"])

    consumer = await system.orders.consume(old)
    async with importlib.import_module("on_rabbit").app.running() as app:
        for number in range(20):
            await system.send({"id": number})
        await eventually(lambda: len(by_old) + system.events.qsize() == 20)
        await system.orders.cancel(consumer)
        events = [system.events.get_nowait() for _ in range(20 - len(by_old))]
        assert by_old
        assert {event.routing_key for event in events} == {"order.accepted"}
        assert sorted(by_old + [json.loads(event.body) for event in events]) == list(range(20))

        await system.send({"no id": 1})
        assert json.loads((await system.letters.get()).body) == {"no id": 1}
        with pytest.raises(Unroutable):
            await app.publish("events", 1, key="unbound")


async def test_a_rule_rejects_as_process_does_and_properties_arrive(system):
    seen = []

    @subscriber(ORDERS, on_error={Exception: Reject}, dead_letter="failed")
    async def accept(body: bytes, message: Message, key: RoutingKey, properties: MessageProperties) -> None:
        seen.append((body, message.message_id, message.headers["tenant"], key, properties.app_id))
        raise ValueError

    async with App(accept).running():
        await system.send(1, message_id="one", headers={"tenant": "acme"}, app_id="web")
        letter = await system.letters.get()
    assert seen == [(b"1", "one", "acme", "orders", "web")]
    assert [death["reason"] for death in letter.headers["x-death"]] == ["rejected"]
