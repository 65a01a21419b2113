"""Publishes to handlers, for type checkers. Each `ignore` marks a mistake that both must find."""

# pyright: reportUnnecessaryTypeIgnoreComment=true

from collections.abc import Sequence
from typing import Annotated, Literal, TypedDict, assert_type

import msgspec

from streamfw import App, Attempt, Batch, Drop, Message, Outcome, Publisher, Retry, Router, State, subscriber
from streamfw.integrations.sync import SyncApp
from streamfw.jobs import Jobs
from streamfw.message import Placed
from streamfw.testing import SyncTestApp, TestApp


class Order(msgspec.Struct):
    id: int


class RushOrder(Order): ...


class Row(TypedDict):
    id: int
    state: Literal["new", "paid"]


class Pool: ...


router = Router("billing.")


@router.subscriber("orders")
async def bill(order: Order, pool: Annotated[Pool, State], *, attempt: Annotated[int, Attempt]) -> float | Retry:
    return 1.5


@subscriber("reports")
def report(order: Order) -> list[str] | Outcome | None: ...


@subscriber("batches", batch=Batch(10))
async def archive(orders: list[Order]) -> None: ...


@subscriber("sequences", batch=Batch(10))
async def count(orders: Sequence[Order]) -> None: ...


@subscriber("rows", publishes=bill)
async def store(row: Row, out: Annotated[Publisher[Order], bill]) -> Order | Drop:
    return Order(row["id"])


@subscriber("raw")
async def relay(message: Message) -> None: ...


@subscriber("pings")
async def ping() -> str:
    return "pong"


@subscriber("cleanups")
def clean(pool: Annotated[Pool, State]) -> int:
    return 0


class Shop:
    @subscriber("sales")
    async def sell(self, order: Order) -> bool:
        return True


async def an_app(app: App, tb: TestApp) -> None:
    assert_type(await app.publish(bill, RushOrder(1), key=1, delay=5, allow_unroutable=True), str)
    await app.publish(report, Order(1))
    await app.publish(archive, RushOrder(1))
    await app.publish(count, Order(1))
    await app.publish(store, {"id": 1, "state": "new"})
    await app.publish(relay, b"anything")
    await app.publish(Shop().sell, Order(1))
    await app.publish(ping, delay=5)
    await app.publish(clean)
    assert_type(await app.publish_many(bill, [Order(1)], key_of=lambda order: order.id), list[str])
    await app.publish_many(archive, (Order(number) for number in range(3)), key_of=lambda order: order.id)
    await app.publish_many(store, [{"id": 1, "state": "new"}])
    assert_type(await app.publish_unique(bill, Order(1), "key", if_waiting="replace"), Placed)
    await app.publish_unique(archive, Order(1), unique_key=1)
    await app.publish_unique(ping, unique_key="key", window=5)
    await app.cancel(bill, unique_key="key")
    await tb.publish(bill, Order(1))
    await tb.publish(ping)
    tb.assert_published(bill, Order(1))

    assert_type(await app.request(bill, Order(1), timeout=5), float)
    assert_type(await app.request(report, Order(1)), list[str] | None)
    assert_type(await app.request(store, {"id": 1, "state": "paid"}), Order)
    assert_type(await app.request(Shop().sell, Order(1)), bool)
    assert_type(await app.request(ping), str)
    assert_type(await app.request(clean), int)
    assert_type(await app.request(bill, Order(1), int), int)

    await app.publish(bill, "1")  # type: ignore[call-overload]
    await app.publish(archive, 1)  # type: ignore[call-overload]
    await app.publish(store, {"id": 1, "state": "old"})  # type: ignore[call-overload]
    await app.publish(ping, 1)  # type: ignore[call-overload]
    await app.publish(bill, Order(1), broker="mq")  # type: ignore[call-overload]
    await app.publish("orders")  # type: ignore[call-overload]
    await app.publish_many(bill, [1])  # type: ignore[call-overload]
    await app.publish_unique(report, 1, "key")  # type: ignore[call-overload]
    await app.request(bill, 1)  # type: ignore[call-overload]
    await tb.publish(bill, 1)  # type: ignore[call-overload]


def blocking_code(events: SyncApp) -> None:
    assert_type(events.publish(bill, Order(1)), str)
    events.publish(archive, Order(1))
    events.publish(ping)
    events.publish_many(bill, [Order(1)], key_of=lambda order: order.id)
    events.publish_unique(store, {"id": 1, "state": "new"}, "key")
    assert_type(events.request(bill, Order(1)), float)
    assert_type(events.request(report, Order(1)), list[str] | None)
    assert_type(events.request(ping), str)

    events.publish(bill, 1)  # type: ignore[call-overload]
    events.publish_many(archive, [1])  # type: ignore[call-overload]
    events.publish_unique(bill, 1, "key")  # type: ignore[call-overload]
    events.request(report, 1)  # type: ignore[call-overload]


async def jobs_and_blocking_tests(events: SyncApp, tb: SyncTestApp) -> None:
    jobs = Jobs(bill, archive, "exports")
    assert_type(await jobs.publish_all(bill, [Order(1)], then=ping, key_of=lambda order: order.id), str)
    events.jobs.publish_all(archive, [Order(1)], then="sums")
    tb.publish(bill, Order(1))
    tb.publish(ping)

    await jobs.publish_all(bill, [1], then=ping)  # type: ignore[call-overload]
    events.jobs.publish_all(archive, [1], then=ping)  # type: ignore[call-overload]
    tb.publish(bill, 1)  # type: ignore[call-overload]


def publishers() -> None:
    assert_type(Publisher(bill), Publisher[Order])
    assert_type(Publisher[Order](archive), Publisher[Order])

    Publisher[int](bill)  # type: ignore[call-overload]
