"""Messages through RabbitMQ, from the publish to the acknowledgement, with and without a copy in Postgres."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager

import aiormq
import asyncpg
import msgspec

from benchmarks.common.clients import Sell
from benchmarks.common.orders import Order
from benchmarks.common.rabbit_queue import NAME, PREFETCH, acknowledged, channel, source
from benchmarks.harness import Sample, Window
from streamfw import App, subscriber
from streamfw.message import new_message_id
from streamfw.outbox import Tracked
from tests.helpers import eventually

from .jobs import WARM, Place, decode, orders_of, prepared, sell_all

_KEEP = """
insert into streamfw.tracked (message_id, broker, due_at, body) values ($1, 'default', now() + interval '1 min', $2)"""
_FINISH = """
with ended as (delete from streamfw.tracked where message_id = any($1::text[]) returning message_id)
insert into mark (consumer, message_id) select 'bench/orders', message_id from ended on conflict do nothing"""
Handle = Callable[[Order], None]
Way = Callable[[Place, asyncpg.Pool, Handle], AbstractAsyncContextManager[Sell]]


async def delivering(way: Way, place: Place, count: int) -> Sample:
    """Publish `count` messages, and wait until they are acknowledged and their copies are gone."""

    async def deliver(orders: list[Order]) -> None:
        handled.clear()
        await sell_all(publish, orders)
        await eventually(lambda: len(handled) >= len(orders))
        await eventually(lambda: pool.fetchval("select not exists (select from streamfw.tracked)"))
        await acknowledged(place.node)

    handled: list[Order] = []
    orders = orders_of(count)
    async with prepared(place) as pool:
        await pool.execute("truncate streamfw.tracked, streamfw.inbox")
        async with way(place, pool, handled.append) as publish:
            await deliver(orders_of(WARM))
            with Window(place.pid) as window:
                await deliver(orders)
    assert sorted(order.id for order in handled) == list(range(count))
    return window.sample(count)


@asynccontextmanager
async def ours(place: Place, _: asyncpg.Pool, handle: Handle, is_tracked: bool = True) -> AsyncIterator[Sell]:
    tracking = [Tracked("db", [NAME])] if is_tracked else []

    @subscriber(source(), group="default", middleware=tracking)
    async def take(order: Order) -> None:
        handle(order)

    async def publish(order: Order) -> None:
        await app.publish(NAME, order)

    app = App(take, name="shop", brokers={"default": place.node.url, "db": place.dsn}, publish_middleware=tracking)
    async with app.running():
        yield publish


@asynccontextmanager
async def by_hand(place: Place, pool: asyncpg.Pool, handle: Handle) -> AsyncIterator[Sell]:
    """As with `Tracked`, a publish returns when its copy is stored, and finished messages are marked in groups."""

    async def publish(order: Order) -> None:
        properties = aiormq.spec.Basic.Properties(delivery_mode=2, message_id=new_message_id())
        body = msgspec.json.encode(order)
        await pool.execute(_KEEP, properties.message_id, body)
        tasks.create_task(out.basic_publish(body, routing_key=NAME, properties=properties))

    async def consume() -> None:
        while True:
            messages = [await received.get()]
            messages += [received.get_nowait() for _ in range(received.qsize())]
            for message in messages:
                handle(decode(message.body))
            await pool.execute(_FINISH, [message.header.properties.message_id for message in messages])
            await reading.basic_ack(messages[-1].delivery_tag or 0, multiple=True)

    received = asyncio.Queue[aiormq.abc.DeliveredMessage]()
    async with channel(place.node, confirms=True) as out, channel(place.node) as reading, asyncio.TaskGroup() as tasks:
        await reading.basic_qos(prefetch_count=PREFETCH)
        await reading.basic_consume(NAME, received.put)
        consuming = tasks.create_task(consume())
        yield publish
        consuming.cancel()
