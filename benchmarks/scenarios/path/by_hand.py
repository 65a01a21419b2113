"""The path by hand, with asyncpg, aiokafka and aiormq. It has one reader of the outbox, so it locks no rows."""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager

import aiormq
import asyncpg
import msgspec

from benchmarks.common import marks, topic
from benchmarks.common.clients import Db, Sell, Write, seller, write
from benchmarks.common.marks import HandleOnce
from benchmarks.common.orders import Order
from benchmarks.common.rabbit_queue import NAME, PREFETCH, Node, channel
from streamfw.message import new_message_id

from .shop import AT_ONCE, GROUP, KAFKA, POSTGRES, RABBIT, Shop, inbox

_NOTIFYING = f"with stored as ({marks.PUBLISH}) select pg_notify('event', '')"
_READ = f"select id, name, message_id, key, body from event order by id limit {AT_ONCE}"
_DELETE = "delete from event where id = any($1::bigint[])"
Rows = Sequence[asyncpg.Record]
Send = Callable[[Rows], Awaitable[None]]


class ByHand(Shop):
    outbox = "event"

    def selling(self) -> AbstractAsyncContextManager[Sell]:
        insert = _NOTIFYING if self.is_steady else marks.PUBLISH

        async def publish(db: Db, order: Order) -> None:
            await write(db, insert, NAME, new_message_id(), order.customer, msgspec.json.encode(order))

        return seller(self.client, self.route.dsn, publish)

    @asynccontextmanager
    async def relaying(self) -> AsyncIterator[None]:
        sender = _to_kafka if self.route.via == KAFKA else _to_rabbit
        async with sender(self.route.address) as send, _reading_outbox(self.route.dsn, send, deletes=True):
            yield

    @asynccontextmanager
    async def handling(self, ship: Write) -> AsyncIterator[None]:
        route = self.route
        mark = marks.TAKE_AND_MARK.format(table=self.outbox) if route.via == POSTGRES else marks.MARK
        reader = {POSTGRES: _from_postgres, KAFKA: _from_kafka, RABBIT: _from_rabbit}[route.via]
        async with (
            inbox(self, ship, mark) as handle_once,
            reader(route.address or route.dsn, handle_once),
        ):
            yield


@asynccontextmanager
async def _repeating(step: Callable[[], Awaitable[None]]) -> AsyncIterator[None]:
    async def repeat() -> None:
        while True:
            await step()

    async with asyncio.TaskGroup() as tasks:
        task = tasks.create_task(repeat())
        yield
        task.cancel()


@asynccontextmanager
async def _reading_outbox(dsn: str, send: Send, deletes: bool) -> AsyncIterator[None]:
    async def step() -> None:
        woken.clear()
        if rows := await db.fetch(_READ):
            await send(rows)
            if deletes:
                await db.execute(_DELETE, [row["id"] for row in rows])
        if len(rows) < AT_ONCE:
            await woken.wait()

    woken = asyncio.Event()
    db = await asyncpg.connect(dsn, server_settings=marks.BY_INDEX)
    try:
        await db.add_listener("event", lambda *_: woken.set())
        async with _repeating(step):
            yield
    finally:
        db.terminate()


@asynccontextmanager
async def _to_kafka(bootstrap: str) -> AsyncIterator[Send]:
    async def send(rows: Rows) -> None:
        confirms = [
            await producer.send(name, body, key.encode(), headers=[("id", message_id.encode())])
            for _, name, message_id, key, body in rows
        ]
        for confirm in confirms:
            await confirm

    async with topic.producer(bootstrap) as producer:
        yield send


@asynccontextmanager
async def _to_rabbit(url: str) -> AsyncIterator[Send]:
    def publish(row: asyncpg.Record) -> Awaitable[object]:
        _, name, message_id, key, body = row
        properties = aiormq.spec.Basic.Properties(delivery_mode=2, message_id=message_id, headers={"key": key})
        return out.basic_publish(body, routing_key=name, properties=properties, mandatory=True, wait=False)

    async def send(rows: Rows) -> None:
        await asyncio.gather(*map(publish, rows))

    async with channel(Node(url, ""), confirms=True) as opened:
        assert isinstance(opened, aiormq.Channel)  # its interface lacks `wait`
        out: aiormq.Channel = opened
        yield send


@asynccontextmanager
async def _from_postgres(address: str, handle_once: HandleOnce) -> AsyncIterator[None]:
    async def handle(rows: Rows) -> None:
        await handle_once([(str(row["id"]), row["body"]) for row in rows])

    async with _reading_outbox(address, handle, deletes=False):
        yield


@asynccontextmanager
async def _from_kafka(address: str, handle_once: HandleOnce) -> AsyncIterator[None]:
    commit_at = 0.0

    async def step() -> None:
        nonlocal commit_at
        found = await consumer.getmany(timeout_ms=topic.POLL, max_records=AT_ONCE)
        records = [record for partition in found.values() for record in partition]
        await handle_once([(record.headers[0][1].decode(), record.value) for record in records])
        if records and time.monotonic() >= commit_at:
            await consumer.commit()
            commit_at = time.monotonic() + 1.0

    async with topic.consumer(address, GROUP) as consumer, _repeating(step):
        yield


@asynccontextmanager
async def _from_rabbit(address: str, handle_once: HandleOnce) -> AsyncIterator[None]:
    async def step() -> None:
        messages = [await received.get()]
        messages += [received.get_nowait() for _ in range(received.qsize())]
        await handle_once([(str(message.header.properties.message_id), message.body) for message in messages])
        await reading.basic_ack(messages[-1].delivery_tag or 0, multiple=True, wait=False)

    received = asyncio.Queue[aiormq.abc.DeliveredMessage]()
    async with channel(Node(address, "")) as reading, _repeating(step):
        await reading.basic_qos(prefetch_count=PREFETCH)
        await reading.basic_consume(NAME, received.put)
        yield
