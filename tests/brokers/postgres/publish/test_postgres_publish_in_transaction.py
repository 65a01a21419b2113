"""Messages that a transactional handler publishes on Postgres are a part of its transaction."""

import asyncio
from typing import Any, cast

import pytest

from streamfw import App, Backoff, Message, outside_transaction, subscriber
from streamfw.errors import Rejected, TooLarge
from streamfw.vocabulary.queue_table import Form
from streamfw_postgres import PostgresBroker, Transaction
from tests.helpers import PATIENCE, eventually
from tests.services.postgres import Postgres

pytestmark = pytest.mark.usefixtures("migrated")

AT_ONCE = Backoff(first=0.01, factor=1, jitter=False)


@pytest.fixture(params=["lease", "rowlock"])
def broker(request: pytest.FixtureRequest, database: Postgres) -> PostgresBroker:
    # Without being woken, subscribers would see a commit only after half a minute.
    return PostgresBroker(database.dsn, auto_migrate=True, form=cast(Form, request.param), poll=30.0, max_body=1000)


async def test_it_is_seen_with_the_commit_or_never(broker: PostgresBroker) -> None:
    attempts: list[int] = []
    receipts: list[tuple[int, str]] = []
    seen_early: list[int] = []

    @subscriber("orders", transactional=True, backoff=AT_ONCE, publishes="receipts")
    async def ship(order: int, message: Message, db: Transaction) -> int:
        attempts.append(message.attempt)
        await app.publish("receipts", order + 10, key="k")
        await asyncio.gather(*(app.publish("receipts", order + 20 + n) for n in range(3)))
        await asyncio.sleep(0.2)
        seen_early.extend(number for number, _ in receipts)
        if message.attempt == 1:
            raise ValueError("rolled back")
        return order + 30

    @subscriber("receipts", workers=1)
    async def receive(number: int, message: Message) -> None:
        receipts.append((number, message.key or ""))

    app = App(ship, receive, name="default", broker=broker)
    async with app.running():
        await app.publish("orders", 1)
        await eventually(lambda: len(receipts) >= 5)
        await asyncio.sleep(0.2)
    assert attempts == [1, 2]
    assert seen_early == []
    assert sorted(receipts) == [(11, "k"), (21, ""), (22, ""), (23, ""), (31, "")]


@pytest.mark.cases("slow", broker="rowlock")
async def test_a_refused_message_leaves_the_transaction_usable(broker: PostgresBroker) -> None:
    refused: list[type[Exception]] = []
    receipts: list[int] = []

    @subscriber("orders", transactional=True, attempts=1)
    async def ship(order: int, db: Transaction) -> None:
        for payload, key in (("x" * 2000, None), (1, "a\0b")):
            try:
                await app.publish("receipts", payload, key=key)
            except (TooLarge, Rejected) as error:
                refused.append(type(error))
        assert await db.fetchval("select 1") == 1
        await app.publish("new.name", order)  # nobody has subscribed to it, so it is kept
        await app.publish("receipts", order)

    @subscriber("receipts")
    async def receive(number: int) -> None:
        receipts.append(number)

    app = App(ship, receive, name="default", broker=broker)
    async with app.running():
        await app.publish("orders", 7)
        await eventually(lambda: receipts == [7])
    assert refused == [TooLarge, Rejected]
    kept: list[int] = []

    @subscriber("new.name")
    async def later(number: int) -> None:
        kept.append(number)

    async with App(later, name="default", broker=broker).running():
        await eventually(lambda: kept == [7])


async def test_a_delay_begins_when_it_is_published_and_a_request_is_answered(broker: PostgresBroker) -> None:
    """Not when the transaction began; and a request does not wait for the commit."""
    times: dict[str, float] = {}
    loop = asyncio.get_running_loop()

    @subscriber("price")
    async def price(order: int) -> int:
        return order * 3

    @subscriber("orders", transactional=True)
    async def ship(order: int) -> None:
        assert await app.request("price", order, int, timeout=PATIENCE) == 6
        await asyncio.sleep(0.6)
        times["published"] = loop.time()
        await app.publish("later", 1, delay=0.5)

    @subscriber("later")
    async def later(order: int) -> None:
        times["handled"] = loop.time()

    app = App(ship, later, price, name="default", broker=broker)
    async with app.running():
        await app.publish("orders", 2)
        await eventually(lambda: "handled" in times)
    assert times["handled"] - times["published"] >= 0.5


async def test_another_broker_gets_it_at_once_outside_of_the_transaction(broker: PostgresBroker) -> None:
    received: list[Any] = []

    @subscriber("orders", transactional=True, attempts=1)
    async def ship(order: int) -> None:
        with outside_transaction():
            await app.publish("events", order, broker="other")
        raise ValueError("rolled back")

    @subscriber("events", broker="other")
    async def event(order: int) -> None:
        received.append(order)

    app = App(ship, event, name="default", brokers={"default": broker, "other": "memory://"})
    async with app.running():
        await app.publish("orders", 1)
        await eventually(lambda: received == [1])
