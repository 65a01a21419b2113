"""The messages and the two handlers that all sides share."""

import asyncio
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from datetime import datetime
from typing import TypeAlias

import msgspec
import pydantic

AT_ONCE = 100  # real handlers
AWAITED = 0.005  # seconds in a real handler
CLAIM = 500  # messages of one read
PREFETCH = 2 * CLAIM
TRANSACTIONS = 8  # at once
COMMIT_INTERVAL = 0.2  # seconds between commits of Kafka's offsets: streamfw's default
PATIENCE = 120  # seconds
WARM = "warm"
COMPLETE = "complete"


class Plan(msgspec.Struct, kw_only=True):
    """The task of a side: `count` messages in the queue, topic or stream `name`.

    `store` is the address of a Postgres beside the broker, if the work has one.
    """

    count: int
    is_real: bool
    loop: str
    url: str = ""
    store: str = ""
    name: str = "orders"
    group: str = "bench"

    @property
    def warm(self) -> int:
        """The number of messages before the window."""
        return max(1, self.count // 10)

    @property
    def address(self) -> str:
        """The URL without its scheme."""
        return self.url.partition("://")[2]


class SmallOrder(msgspec.Struct):
    id: int
    customer: str
    quantity: int
    note: str


class Line(pydantic.BaseModel):
    sku: str
    title: str
    quantity: int
    price: float


class RealOrder(pydantic.BaseModel):
    id: int
    customer: str
    placed: datetime
    lines: list[Line]


class TunedOrder(RealOrder):
    """The model of the peers. It has the setting that streamfw chooses by itself."""

    model_config = pydantic.ConfigDict(cache_strings="keys")


Order: TypeAlias = SmallOrder | RealOrder
Payload: TypeAlias = dict[str, object]


class Work:
    """A plan with its handler. `decode` makes an order of JSON, and `convert` makes one of a dictionary."""

    model: type[Order]
    decode: Callable[[bytes], Order]
    convert: Callable[[Payload], Order]
    handle: Callable[..., Awaitable[None]]
    at_once = AT_ONCE  # the real handlers of `handle_all`

    def __init__(self, plan: Plan) -> None:
        self.plan = plan
        self._seen = bytearray(plan.count)
        self._handled = 0
        self._next_report = plan.warm
        self._note_lock = threading.Lock()

        async def real(order: RealOrder) -> None:
            await asyncio.sleep(AWAITED)
            self.note(order.id)

        async def empty(order: SmallOrder) -> None:
            self.note(order.id)

        if plan.is_real:
            self.model = RealOrder
            self.decode = TunedOrder.model_validate_json
            self.convert = TunedOrder.model_validate
            self.handle = real
        else:
            self.model = SmallOrder
            self.decode = msgspec.json.Decoder(SmallOrder).decode
            self.convert = lambda payload: msgspec.convert(payload, SmallOrder)
            self.handle = empty

    def handle_blocking(self, order: Order) -> None:
        """Do what `handle` does, in a thread."""
        if self.plan.is_real:
            time.sleep(AWAITED)
        with self._note_lock:
            self.note(order.id)

    def note(self, number: int) -> None:
        """Count a handled message."""
        self._seen[number] = 1
        self._handled += 1
        if self._handled >= self._next_report:
            self._report()

    def _report(self) -> None:
        count = self.plan.count
        if self._handled == self.plan.warm:
            self._next_report = count
            print(WARM, flush=True)
            sys.stdin.readline()  # the parent answers when it has opened the window
        if self._handled < count:
            return
        different = self._seen.count(1)
        if self._handled == different:
            print(COMPLETE, flush=True)
        else:
            print(f"{self._handled} calls for {different} of {count} messages", flush=True)

    async def handle_all[T](self, items: Iterable[T], read: Callable[[T], Order]) -> None:
        """Handle a batch. A loop needs no coroutine for an empty handler, so it is spared that cost."""
        shared = iter(items)

        async def worker() -> None:
            for item in shared:
                await self.handle(read(item))

        if self.plan.is_real:
            await asyncio.gather(*(worker() for _ in range(self.at_once)))
        else:
            for item in shared:
                self.note(read(item).id)

    def chunks(self) -> Iterator[list[Payload]]:
        """Yield the messages to publish."""
        payload = _real_payload if self.plan.is_real else _small_payload
        numbers = range(self.plan.count)
        for first in numbers[::PREFETCH]:
            yield [payload(number) for number in numbers[first : first + PREFETCH]]


def _small_payload(number: int) -> Payload:
    return {"id": number, "customer": f"customer-{number % 1000}", "quantity": number % 10, "note": "x" * 40}


def _real_payload(number: int) -> Payload:
    lines = []
    for place in range(10):
        word = f"{hash((number, place)) % 16**15:015x} "
        lines.append({"sku": f"sku-{word[:8]}", "title": word * 8, "quantity": place, "price": place + 0.99})
    return {"id": number, "customer": f"customer-{number % 1000}", "placed": "2026-01-01T12:00:00Z", "lines": lines}
