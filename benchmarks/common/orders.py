"""The messages and handlers of the scenarios on Kafka and RabbitMQ."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence

import msgspec

BATCH, PUBLISHERS = 100, 100
CUSTOMERS = 1000


class Order(msgspec.Struct):
    id: int
    item: str
    customer: str
    amount: float
    note: str


def body(number: int, note: int = 15) -> bytes:
    """145 bytes of JSON and `note` more, or a few less."""
    return (
        f'{{"id": {number}, "item": "{"x" * 60}", "customer": "customer-{number % CUSTOMERS:06}", '
        f'"amount": 12.5, "note": "{"y" * note}"}}'
    ).encode()


async def noop(order: Order) -> None: ...


async def noop_batch(orders: list[Order]) -> None: ...


async def spread[T](publish: Callable[[Sequence[T]], Awaitable[None]], items: Sequence[T]) -> None:
    """Let `PUBLISHERS` tasks each publish their share."""
    await asyncio.gather(*(publish(items[place::PUBLISHERS]) for place in range(PUBLISHERS)))
