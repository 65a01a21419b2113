"""FastStream and Kombu declare a system and run it. The page on other clients replaces one consumer after another."""

import asyncio
import importlib
import sys
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import Any

import kombu
import pytest
from faststream import rabbit as faststream
from faststream.exceptions import RejectMessage

from streamfw import App
from tests.brokers.rabbit.rabbit_broker_kit import Raw
from tests.helpers import eventually
from tests.manual.blocks import ROOT, Page
from tests.manual.test_docs import empty_directory  # noqa: F401
from tests.services.rabbit import Rabbit

pytestmark = [pytest.mark.timeout(300), pytest.mark.usefixtures("empty_directory")]

FAILS = {"x-dead-letter-exchange": "failed"}
ORDERS = faststream.RabbitQueue("orders", durable=True, arguments=FAILS)
CHARGES = faststream.RabbitQueue("charges", durable=True, routing_key="charge", arguments=FAILS)
PAYMENTS = faststream.RabbitExchange("payments", durable=True)
FAILED, EVENTS = kombu.Exchange("failed", "direct"), kombu.Exchange("events", "topic")
NEWS, DOCUMENTS = kombu.Exchange("news", "fanout"), kombu.Exchange("documents", "headers")
QUEUES = {
    "record": kombu.Queue("audit", EVENTS, "order.*"),
    "mail": kombu.Queue("mails", NEWS, queue_arguments={"x-queue-type": "quorum"}),
    "render": kombu.Queue("pdfs", DOCUMENTS, binding_arguments={"format": "pdf"}),
    "archive": kombu.Queue("archive"),
    "letters": kombu.Queue("letters", [kombu.binding(FAILED, key) for key in ("orders", "charge")]),
}


@asynccontextmanager
async def of_faststream(url: str, step: str) -> AsyncIterator[None]:
    broker = faststream.RabbitBroker(url, logger=None)

    async def accept(id: int, cents: int) -> None:
        if cents < 0:
            raise RejectMessage
        await broker.publish({"id": id, "cents": cents}, "charge", PAYMENTS)

    async def charge(id: int, cents: int) -> None:
        if cents > 100_000:
            raise ValueError("over the limit")
        for key in ("order.paid", "statistics.paid"):
            await broker.publish({"id": id, "cents": cents}, key, "events", mandatory=False)

    if step == "accept":
        broker.subscriber(ORDERS)(accept)
    else:
        broker.subscriber(CHARGES, PAYMENTS)(charge)
    await broker.start()
    try:
        yield
    finally:
        await broker.stop()


@contextmanager
def of_kombu(url: str, step: str, handle: Callable[[Any, Any, Any], object]) -> Iterator[None]:
    stop = threading.Event()

    def consume() -> None:
        with kombu.Connection(url) as connection:

            def on_message(body: Any, message: Any) -> None:
                handle(body, message, connection.Producer().publish)
                message.ack()

            with connection.Consumer(QUEUES[step], callbacks=[on_message], accept=["json"]):
                while not stop.is_set():
                    with suppress(TimeoutError):
                        connection.drain_events(timeout=0.05)

    thread = threading.Thread(target=consume)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


BY_KOMBU: dict[str, Callable[[Any, Any, Any], object]] = {
    "record": lambda body, message, publish: publish(body, exchange=NEWS),
    "mail": lambda body, message, publish: publish(body, exchange=DOCUMENTS, headers={"format": "pdf"}),
    "render": lambda body, message, publish: publish(body, routing_key="archive"),
}


async def test_nobody_notices_a_replaced_consumer(rabbit: Rabbit, other: Raw) -> None:
    url = rabbit.url
    Page(ROOT / "docs/how-to/other-clients.md").write(Path())
    settings = Path("streamfw.toml")
    settings.write_text(settings.read_text().replace("amqp://localhost", url))
    with kombu.Connection(url) as connection:
        for queue in QUEUES.values():
            queue(connection).declare()
    archive: list[Any] = []
    letters: list[Any] = []

    def keep_letter(body: Any, message: Any, publish: object) -> None:
        reasons = [death["reason"] for death in message.headers.get("x-death", ())]
        letters.append((body["cents"], message.delivery_info["routing_key"], reasons))

    async with AsyncExitStack() as system, faststream.RabbitBroker(url, logger=None) as client:
        system.enter_context(of_kombu(url, "archive", lambda body, message, publish: archive.append(body)))
        system.enter_context(of_kombu(url, "letters", keep_letter))
        old = {step: await system.enter_async_context(AsyncExitStack()) for step in ("accept", "charge", *BY_KOMBU)}
        for step, stack in old.items():
            if step in BY_KOMBU:
                stack.enter_context(of_kombu(url, step, BY_KOMBU[step]))
            else:
                await stack.enter_async_context(of_faststream(url, step))

        async def works(number: int) -> None:
            for cents in (-1, 200_000, "4"):
                await client.publish({"id": number, "cents": cents}, "orders")
            await eventually(lambda: {"id": number, "cents": 4} in archive)
            await eventually(lambda: len(letters) >= 2 * number + 2)
            assert sorted(letters[2 * number :]) == [(-1, "orders", ["rejected"]), (200_000, "charge", ["rejected"])]

        await works(0)
        for number, (step, stack) in enumerate(old.items(), 1):
            sys.modules.pop("shop", None)  # a reload would replace the publisher of a handler that is running
            shop = importlib.import_module("shop")
            app = App(getattr(shop, step), name="shop", publishers=[shop.events])
            await system.enter_async_context(app.running())
            await stack.aclose()
            await works(number)
        assert [order["id"] for order in archive] == list(range(6))

        reply = await client.request({"id": 9, "cents": 1}, "pdfs", timeout=60)
        assert await reply.decode() == {"id": 9, "cents": 1}
        with kombu.Connection(url) as connection:  # it cannot be decoded, so streamfw itself makes the letter
            await asyncio.to_thread(connection.Producer().publish, {"cents": 5}, routing_key="orders")
        await eventually(lambda: letters[-1] == (5, "orders", []))
    assert not [name for name in ("orders.shop", "orders.dead", "failed") if await other.exists(name)]
