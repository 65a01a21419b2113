# mypy: disallow-untyped-decorators=false
"""The jobs of the outbox scenario.

An order is written into the table ``sale`` and announced in the same transaction. A relay sends the announcements to
RabbitMQ.
"""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any

import aiormq
import asyncpg
import msgspec

from benchmarks.common import marks
from benchmarks.common.apps import all_settled
from benchmarks.common.clients import ORM, Db, Sell, Write, engine_at, seller, without_our_hooks, write
from benchmarks.common.marks import WORKERS
from benchmarks.common.orders import Order, body
from benchmarks.common.rabbit_queue import NAME, NOTE, Node, channel, emptied
from benchmarks.harness import Sample, Window
from streamfw import App
from streamfw.message import Outgoing, new_message_id
from streamfw.outbox import Outbox
from streamfw.outbox.outbox import row_of
from streamfw_rabbit import RabbitBroker
from tests.helpers import eventually

TABLES = """
create table if not exists sale (id int, item text);
create table if not exists announced (id bigserial primary key, name text not null, body bytea not null);
truncate sale, announced, streamfw.message"""
WARM = 8 * WORKERS  # orders that are not measured
GROUP = 500  # messages that a relay sends together
decode = msgspec.json.Decoder(Order).decode


class Place(msgspec.Struct):
    """The database with its process, and the node of RabbitMQ."""

    dsn: str
    pid: int
    node: Node


async def _keep(_: object) -> None:
    """Skip the pool's reset. Its round trip on both sides would hide a part of their difference."""


@asynccontextmanager
async def prepared(place: Place) -> AsyncIterator[asyncpg.Pool]:
    """Empty tables and an empty queue, and connections to the database."""
    await emptied(place.node, NAME)
    async with asyncpg.create_pool(place.dsn, min_size=8, max_size=10, reset=_keep) as pool:
        await pool.execute(f"{TABLES}; {marks.TABLES}")
        yield pool


def app_of(place: Place, **options: Any) -> App:
    brokers: dict[str, Any] = {"default": place.dsn, "events": RabbitBroker(place.node.url)}
    return App(name="shop", brokers=brokers, **options)


# -- publishing


def orders_of(count: int) -> list[Order]:
    return [decode(body(number, NOTE)) for number in range(count)]


async def sell_all(sell: Sell, orders: Sequence[Order]) -> None:
    """Sell the orders by several tasks."""

    async def work() -> None:
        for order in shared:
            await sell(order)

    shared = iter(orders)
    await asyncio.gather(*(work() for _ in range(WORKERS)))


async def _selling(client: str, place: Place, count: int, publish: Write) -> Sample:
    orders = orders_of(count)
    async with prepared(place), seller(client, place.dsn, publish) as sell:
        await sell_all(sell, orders_of(WARM))
        with Window(place.pid) as window:
            await sell_all(sell, orders)
    return window.sample(count)


async def selling(client: str, place: Place, count: int) -> Sample:
    async def publish(db: Db, order: Order) -> None:
        await app.publish(NAME, order, broker="events", using=db)

    app = app_of(place, outbox=Outbox(relay=False))
    return await _selling(client, place, count, publish)


async def selling_by_hand(client: str, place: Place, count: int) -> Sample:
    async def publish(db: Db, order: Order) -> None:
        await write(db, marks.PUBLISH, NAME, new_message_id(), None, msgspec.json.encode(order))

    with without_our_hooks():
        return await _selling(client, place, count, publish)


async def selling_by_peer(place: Place, count: int) -> Sample:
    async def publish(session: Db, order: Order) -> None:
        await broker.publish(msgspec.json.encode(order), queue=NAME, session=session)

    async with _peer(place) as (_, broker):
        return await _selling(ORM, place, count, publish)


@asynccontextmanager
async def _peer(place: Place) -> AsyncIterator[tuple[Any, Any]]:
    """An engine of SQLAlchemy, and the broker of faststream-outbox with an empty table."""
    from faststream_outbox import OutboxBroker, make_outbox_table
    from sqlalchemy import MetaData

    table = make_outbox_table(MetaData(), table_name="peer_outbox")
    with without_our_hooks():
        async with engine_at(place.dsn) as engine:
            async with engine.begin() as connection:
                await connection.run_sync(table.metadata.drop_all)
                await connection.run_sync(table.metadata.create_all)
            yield engine, OutboxBroker(engine, outbox_table=table, logger=None, apply_types=False)


# -- relaying


async def relay_by_hand(place: Place, count: int) -> Sample:
    """A loop: lock rows, publish them, wait for the confirms, delete them, commit."""
    async with prepared(place) as pool, channel(place.node, confirms=True) as out:
        rows = [(NAME, body(number, NOTE)) for number in range(count)]
        await pool.copy_records_to_table("announced", records=rows, columns=["name", "body"])
        persistent = aiormq.spec.Basic.Properties(delivery_mode=2)
        take = f"select id, name, body from announced order by id limit {GROUP} for update skip locked"
        with Window(place.pid) as window:
            async with pool.acquire() as connection:
                while True:
                    async with connection.transaction():
                        some = await connection.fetch(take)
                        if not some:
                            break
                        await asyncio.gather(
                            *(out.basic_publish(row[2], routing_key=row[1], properties=persistent) for row in some)
                        )
                        await connection.execute("delete from announced where id = any($1)", [row[0] for row in some])
        return window.sample(count)


async def relay(place: Place, count: int) -> Sample:
    async with prepared(place):
        messages = [Outgoing(name=NAME, body=body(n, NOTE), message_id=new_message_id()) for n in range(count)]
        async with App(broker=place.dsn).running() as filling:
            for start in range(0, count, 1000):
                rows = [row_of(one, "events") for one in messages[start : start + 1000]]
                assert not any(await filling.connection().publish(rows))
        app = app_of(place, outbox="default")
        async with app.running():
            with Window(place.pid) as window:
                await all_settled(app, count)
        return window.sample(count)


async def relay_by_peer(place: Place, count: int) -> Sample:
    """Like the other relays, it passes the bodies on without decoding them."""
    from faststream.rabbit import RabbitBroker as PeerRabbit

    async def undecoded(message: Any) -> bytes:
        return bytes(message.body)

    async with prepared(place), _peer(place) as (engine, broker):
        rabbit = PeerRabbit(place.node.url, logger=None, apply_types=False)
        async with engine.begin() as connection:
            for start in range(0, count, 1000):
                some = [body(n, NOTE) for n in range(start, min(start + 1000, count))]
                await broker.publish_batch(*some, queue=NAME, session=connection)
        done, left = asyncio.Event(), count

        @broker.subscriber(
            NAME,
            max_workers=8,
            fetch_batch_size=GROUP,
            min_fetch_interval=0.001,
            terminal_flush_batch_size=100,
            decoder=undecoded,
        )
        async def send(order: bytes) -> None:
            nonlocal left
            await rabbit.publish(order, NAME, persist=True)
            left -= 1
            if not left:
                done.set()

        await rabbit.connect()
        with Window(place.pid) as window:
            await broker.start()
            await done.wait()

            async def removed() -> bool:
                async with engine.connect() as connection:
                    left = await connection.exec_driver_sql("select exists (select from peer_outbox)")
                    return not left.scalar()

            await eventually(removed)
            window.__exit__()
        await broker.stop()
        await rabbit.stop()
        return window.sample(count)
