"""The base of outbox, inbox and relays: checks before middleware, forwarding, units of work, and smaller batches."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Annotated, Any

import pytest

from streamfw import App, Batch, MessageBatch, Outgoing, PartialFailure, Publisher, Retry, subscriber
from streamfw.broker import Capabilities
from streamfw.errors import Rejected, TooLarge
from streamfw.memory import MemoryBroker
from streamfw.message import TOMBSTONE
from streamfw.testing import TestApp
from streamfw.unit_of_work import current_unit
from tests.helpers import eventually

Next = Callable[[Any], Awaitable[object]]


# -- checks before middleware


@pytest.mark.parametrize(
    ("payload", "options", "kind"),
    [
        (1, {"priority": 3}, Rejected),
        (1, {"delay": 5.0}, Rejected),
        ("x" * 100, {}, TooLarge),
        (TOMBSTONE, {}, Rejected),
    ],
)
async def test_middleware_never_sees_what_cannot_be_sent(
    payload: object, options: dict[str, Any], kind: type[Exception]
) -> None:
    class Poor(MemoryBroker):
        capabilities = Capabilities(max_body=50)

    seen: list[Outgoing] = []

    async def store(message: Outgoing, call_next: Next) -> None:
        seen.append(message)

    app = App(brokers={"default": Poor()}, publish_middleware=[store])
    async with app.running():
        with pytest.raises(kind):
            await app.publish("orders", payload, **options)
        assert not seen
        assert app.snapshot().brokers[0].refused == 1
        await app.publish("orders", "fits")
    assert len(seen) == 1


# -- forwarding


def outgoing(number: int, key: str | None, size: int = 1) -> Outgoing:
    return Outgoing(name="orders", body=b"%d" % number * size, message_id=f"m{number}", key=key)


async def test_prepared_messages_are_forwarded_with_an_answer_each() -> None:
    handled: list[int] = []

    @subscriber("orders")
    async def ship(order: int) -> None:
        handled.append(order)

    app = App(ship, brokers={"default": MemoryBroker(max_body=10)})
    async with app.running():
        answers = await app.forward([outgoing(1, "a"), outgoing(2, "a", 50), outgoing(3, "a"), outgoing(4, None)])
        assert [type(answer) for answer in answers] == [type(None), TooLarge, type(None), type(None)]
        await eventually(lambda: handled == [1, 3, 4])


async def test_in_order_a_key_stops_at_its_first_failure() -> None:
    handled: list[int] = []

    @subscriber("orders")
    async def ship(order: int) -> None:
        handled.append(order)

    app = App(ship, brokers={"default": MemoryBroker(max_body=10)})
    messages = [outgoing(1, "a"), outgoing(2, "a", 50), outgoing(3, "a"), outgoing(4, "b"), outgoing(5, None)]
    async with app.running():
        answers = await app.forward(messages, ordered=True)
        assert [answer is None for answer in answers] == [True, False, False, True, True]
        assert "an earlier message of its key" in str(answers[2])
        await eventually(lambda: sorted(handled) == [1, 4, 5])


async def test_a_handler_publishes_to_another_broker() -> None:
    seen: list[tuple[str, int]] = []

    @subscriber("orders", publishes=Publisher("receipts", broker="events"))
    async def ship(order: int, audit: Annotated[Publisher[int], Publisher("audit", broker="events")]) -> int:
        await audit.publish(order + 10)
        return order + 20

    @subscriber("receipts", broker="events")
    async def receive(number: int) -> None:
        seen.append(("receipts", number))

    @subscriber("audit", broker="events")
    async def note(number: int) -> None:
        seen.append(("audit", number))

    app = App(ship, receive, note, brokers={"default": "memory://", "events": "memory://"})
    async with app.running():
        await app.publish("orders", 1)
        await eventually(lambda: sorted(seen) == [("audit", 11), ("receipts", 21)])


# -- the unit of work


async def test_everybody_sees_the_transaction_of_the_handler() -> None:
    units: list[object] = []

    async def look(message: Any, call_next: Next) -> object:
        units.append(current_unit())
        return await call_next(message)

    @subscriber("orders", transactional=True)
    async def ship(order: int) -> None:
        units.append(current_unit())
        await app.publish("other", 1)

    @subscriber("plain")
    async def plain(order: int) -> None:
        units.append(current_unit())

    async def begin() -> Any: ...

    class Unit:
        async def __aenter__(self) -> str:
            return "the connection"

        async def __aexit__(self, *error: object) -> None: ...

    app = App(ship, plain, middleware=[look], publish_middleware=[look])
    async with TestApp(app, transaction=Unit) as tb:
        await tb.publish("orders", 1)
        await tb.settle()
        inside = [unit for unit in units if unit is not None]
        assert len(inside) == 3, "middleware, handler, publish middleware"
        assert len(set(map(id, inside))) == 1
        units.clear()
        await tb.publish("plain", 1)
        await tb.settle()
        assert set(units) == {None}


# -- smaller batches


@pytest.mark.parametrize(
    ("result", "outcomes"),
    [
        (None, {}),
        ([None, Retry(after=0)], {3: "retried"}),
        (PartialFailure({0: ValueError("bad")}), {1: "retried"}),
        (ValueError("all of them"), {1: "retried", 3: "retried"}),
    ],
)
async def test_middleware_removes_messages_from_a_batch(result: Any, outcomes: dict[int, str]) -> None:
    given: list[list[int]] = []
    told: list[object] = []

    async def outer(batch: MessageBatch, call_next: Next) -> object:
        try:
            told.append(await call_next(batch))
        except Exception as error:
            told.append(error)
            raise
        return told[-1]

    async def skip(batch: MessageBatch, call_next: Next) -> object:
        return await call_next(batch.without([i for i, value in enumerate(batch.values) if value % 2 == 0]))

    @subscriber("orders", batch=Batch(4, wait=5.0), middleware=[outer, skip])
    async def ship(orders: list[int]) -> Any:
        given.append(orders)
        if len(given) > 1:
            return None
        if isinstance(result, Exception):
            raise result
        return result

    app = App(ship, broker="memory://")
    async with app.running():
        await app.forward([outgoing(number, None) for number in range(4)])
        await eventually(lambda: app.snapshot().subscribers[0].counters["retried"] == len(outcomes))
        await eventually(lambda: bool(given))
    assert given[0] == [1, 3]
    if isinstance(told[0], PartialFailure):
        assert set(told[0].errors) == set(outcomes), "in terms of the batch that this middleware had"


async def test_a_batch_without_messages_calls_nobody() -> None:
    given: list[object] = []

    async def skip(batch: MessageBatch, call_next: Next) -> object:
        return await call_next(batch.without(range(len(batch.messages))))

    @subscriber("orders", batch=Batch(10), middleware=[skip])
    async def ship(orders: list[int]) -> None:
        given.append(orders)

    app = App(ship, broker="memory://")
    async with app.running():
        await app.publish("orders", 1)
        await eventually(lambda: app.snapshot().subscribers[0].counters["acked"] == 1)
        await asyncio.sleep(0)
    assert not given
