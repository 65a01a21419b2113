"""The roles that each way of writing the path supplies."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass

import msgspec

from benchmarks.common import marks
from benchmarks.common.clients import ORM, Sell, Write, sessions_at, write
from benchmarks.common.orders import Order

POSTGRES, KAFKA, RABBIT = "Postgres", "Kafka", "RabbitMQ"
GROUP = "bench"
AT_ONCE = 500  # events that a relay or a reader takes
decode = msgspec.json.Decoder(Order).decode


@dataclass(frozen=True)
class Route:
    """The servers. `address` and `broker_pid` belong to the broker `via`, unless that is Postgres."""

    via: str
    dsn: str
    postgres_pid: int
    address: str = ""
    broker_pid: int = 0


class Shop(ABC):
    """`outbox` and `marks` name its tables. Each role has its own connections, and runs while its context is open."""

    outbox: str
    marks = "mark"

    def __init__(self, route: Route, client: str, is_steady: bool) -> None:
        self.client = client
        self.route = route
        self.is_steady = is_steady

    @abstractmethod
    def selling(self) -> AbstractAsyncContextManager[Sell]:
        """Yield a function that commits an order with its event."""

    @abstractmethod
    def relaying(self) -> AbstractAsyncContextManager[object]:
        """Send the events to the broker, and remove them when it has confirmed them."""

    @abstractmethod
    def handling(self, ship: Write) -> AbstractAsyncContextManager[object]:
        """Call `ship` for each event, in the transaction that marks it."""


@asynccontextmanager
async def inbox(shop: Shop, ship: Write, mark: str = marks.MARK) -> AsyncIterator[marks.HandleOnce]:
    """Yield the inbox by hand, through the shop's client. See `marks.inbox`."""

    async def work(messages: Iterator[marks.Received]) -> None:
        async with workers:
            for identity, body in messages:
                async with maker.begin() as session:
                    if await write(session, mark, identity if mark == marks.MARK else int(identity)):
                        await ship(session, decode(body))

    async def handle_in_sessions(messages: Sequence[marks.Received]) -> None:
        shared = iter(messages)
        if len(messages) == 1:
            await work(shared)
        else:
            await asyncio.gather(*(work(shared) for _ in messages[: marks.WORKERS]))

    workers = asyncio.Semaphore(marks.WORKERS)
    if shop.client == ORM:
        async with sessions_at(shop.route.dsn) as maker:
            yield handle_in_sessions
    else:
        async with marks.inbox(shop.route.dsn, lambda db, body: ship(db, decode(body)), mark) as handle_once:
            yield handle_once
