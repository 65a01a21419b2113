"""The two loads. Each raises `AssertionError` unless every order has one sale, one shipment and one mark."""

import asyncio
import random
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager, nullcontext
from statistics import median

import asyncpg

from benchmarks.common import marks, rabbit_queue, topic
from benchmarks.common.clients import Db, Sell, add_shipment
from benchmarks.common.orders import Order, body
from benchmarks.harness import Sample, Window, tree_cpu
from benchmarks.harness.proc import compilers_cpu, compilers_cpu_since

from .shop import GROUP, KAFKA, POSTGRES, RABBIT, Shop, decode

PER_CPU, MEDIAN, P99 = "orders per CPU second", "median wait ms", "p99 ms"
WARM = 100  # orders that are not measured
# A shipment has no unique key, so that a duplicate would show.
_TABLES = f"""{marks.TABLES};
create table if not exists sale (id int primary key, item text);
create table if not exists shipment (id int, customer text);
truncate sale, shipment, streamfw.message, streamfw.inbox"""


class _Orders:
    """The orders of one sample. A wait lasts from before the order's transaction until its handler begins."""

    def __init__(self, shop: Shop, sell: Sell, sql: asyncpg.Connection, count: int) -> None:
        self._shop = shop
        self._sell = sell
        self._sql = sql
        self._unsold = [decode(body(number)) for number in reversed(range(WARM + count))]
        self._sold_at: dict[int, float] = {}
        self._caught_up = asyncio.Event()
        self._total = Sample(count, 0.0, 0.0)
        self._broker_cpu = 0.0
        self.warm = asyncio.Event()
        self.waits: list[float] = []

    def outbox_reader(self) -> AbstractAsyncContextManager[object]:
        return self._shop.handling(self.ship) if self._shop.route.via == POSTGRES else self._shop.relaying()

    async def sell_one(self) -> None:
        order = self._unsold.pop()
        self._sold_at[order.id] = time.monotonic()
        self._caught_up.clear()
        await self._sell(order)

    async def sell(self, count: int) -> None:
        async def work() -> None:
            for _ in shared:
                await self.sell_one()

        shared = iter(range(count))
        await asyncio.gather(*(work() for _ in range(marks.WORKERS)))

    async def ship(self, db: Db, order: Order) -> None:
        self.waits.append(time.monotonic() - self._sold_at[order.id])
        await add_shipment(db, order)
        if len(self.waits) >= WARM:
            self.warm.set()
        if len(self.waits) >= len(self._sold_at):
            self._caught_up.set()

    async def all_shipped(self) -> None:
        """Wait until all shipments are committed, and the outbox is empty."""
        await self._caught_up.wait()
        done = f"select count(*) >= $1 and not exists (select from {self._shop.outbox}) from shipment"
        while not await self._sql.fetchval(done, len(self._sold_at)):  # noqa: ASYNC110
            await asyncio.sleep(0.01)

    @contextmanager
    def measured(self) -> Iterator[None]:
        """Add a window to the sample. The CPU with which Java compiles a new Kafka server is left out."""
        pid = self._shop.route.broker_pid
        compiled = compilers_cpu(pid)
        before = tree_cpu(pid) if pid else 0.0
        with Window(self._shop.route.postgres_pid) as window:
            yield
        if pid:
            compiling = compilers_cpu_since(pid, compiled)
            self._broker_cpu += tree_cpu(pid) - before - compiling
        part = window.sample(0)
        self._total.wall += part.wall
        self._total.client += part.client
        self._total.server += part.server

    def sample(self) -> Sample:
        total = self._total
        cpu = {"client µs": total.client, "Postgres µs": total.server, "broker µs": self._broker_cpu}
        extra = {name: seconds / total.count * 1e6 for name, seconds in cpu.items()}
        extra[PER_CPU] = total.count / sum(cpu.values())
        return Sample(total.count, total.wall, total.client, total.server + self._broker_cpu, extra)


@asynccontextmanager
async def _opened(shop: Shop, count: int) -> AsyncIterator[_Orders]:
    """Start all roles but the reader of the outbox, and sell the orders that warm them up."""
    route = shop.route
    if route.via == KAFKA:
        await topic.waiting(route.address, GROUP, 0)
    if route.via == RABBIT:
        await rabbit_queue.emptied(rabbit_queue.Node(route.address, ""), rabbit_queue.NAME)
    sql = await asyncpg.connect(route.dsn)
    try:
        await sql.execute(_TABLES)
        async with shop.selling() as sell:
            orders = _Orders(shop, sell, sql, count)
            async with nullcontext() if route.via == POSTGRES else shop.handling(orders.ship):
                await orders.sell(WARM)
                yield orders
        for table, column in (("sale", "id"), ("shipment", "id"), (shop.marks, "message_id")):
            [(rows, different)] = await sql.fetch(f"select count(*), count(distinct {column}) from {table}")
            assert rows == different == WARM + count, f"{table}: {rows} rows, {different} different, of {WARM + count}"
    finally:
        await sql.close()


async def backlog(shop: Shop, count: int) -> Sample:
    """Sell all orders, and then start the reader of the outbox."""
    async with _opened(shop, count) as orders:
        if shop.route.via != POSTGRES:  # a relay would run ahead while the handlers warm up
            async with shop.relaying():
                await orders.all_shipped()
        with orders.measured():
            await orders.sell(count)
        async with orders.outbox_reader():
            await orders.warm.wait()
            with orders.measured():
                await orders.all_shipped()
    return orders.sample()


async def steady(shop: Shop, rate: int, count: int) -> Sample:
    """Sell `rate` orders per second, at random times."""
    chance = random.Random(rate)
    async with _opened(shop, count) as orders, orders.outbox_reader():
        await orders.all_shipped()
        with orders.measured():
            due = time.monotonic()
            async with asyncio.TaskGroup() as sales:
                for _ in range(count):
                    due += chance.expovariate(rate)
                    await asyncio.sleep(due - time.monotonic())
                    sales.create_task(orders.sell_one())
            await orders.all_shipped()
    waits = sorted(orders.waits[WARM:])
    sample = orders.sample()
    sample.extra |= {MEDIAN: median(waits) * 1000, P99: waits[len(waits) * 99 // 100] * 1000}
    return sample
