"""The path with FastStream, faststream-outbox and the inbox by hand. An event's id is its correlation id."""

import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec
from sqlalchemy.ext.asyncio import AsyncSession

from benchmarks.common.clients import ORM, Db, Sell, Write, engine_at, seller
from benchmarks.common.marks import WORKERS
from benchmarks.common.orders import Order
from benchmarks.common.rabbit_queue import NAME, PREFETCH
from streamfw.message import new_message_id

from .shop import AT_ONCE, GROUP, KAFKA, POSTGRES, Shop, inbox

if TYPE_CHECKING:
    from faststream.message import StreamMessage
    from sqlalchemy import Table
    from sqlalchemy.ext.asyncio import AsyncEngine

    Message = StreamMessage[Any]
else:
    Message = Any  # FastStream evaluates the annotations of handlers


class Peer(Shop):
    outbox = "peer_outbox"

    @asynccontextmanager
    async def selling(self) -> AsyncIterator[Sell]:
        from faststream_outbox import OutboxBroker

        async def publish(session: Db, order: Order) -> None:
            assert isinstance(session, AsyncSession)
            body = msgspec.json.encode(order)
            headers = {"key": order.customer}
            await outbox.publish(body, queue=NAME, session=session, headers=headers, correlation_id=new_message_id())

        async with self._database() as (engine, table), seller(ORM, self.route.dsn, publish) as sell:
            async with engine.begin() as db:
                await db.run_sync(table.metadata.drop_all)
                await db.run_sync(table.metadata.create_all)
            outbox = OutboxBroker(engine, outbox_table=table, logger=None)
            yield sell

    @asynccontextmanager
    async def relaying(self) -> AsyncIterator[None]:
        async def to_kafka(message: Message) -> None:
            key = message.headers["key"].encode()
            await broker.publish(message.body, NAME, key=key, correlation_id=message.correlation_id)

        async def to_rabbit(message: Message) -> None:
            key = {"key": message.headers["key"]}
            await broker.publish(message.body, NAME, headers=key, correlation_id=message.correlation_id, persist=True)

        async with self._broker() as broker, self._reading_outbox(to_kafka if self.route.via == KAFKA else to_rabbit):
            yield

    @asynccontextmanager
    async def handling(self, ship: Write) -> AsyncIterator[None]:
        from faststream import AckPolicy
        from faststream.rabbit import RabbitQueue

        commit_at = 0.0

        async def handle(message: Message) -> None:
            await handle_once([(message.correlation_id, message.body)])

        async def handle_batch(batch: Message) -> None:
            nonlocal commit_at
            ids = [headers["correlation_id"] for headers in batch.batch_headers]
            await handle_once(list(zip(ids, [record.value for record in batch.raw_message], strict=True)))
            if time.monotonic() >= commit_at:
                await batch.ack()
                commit_at = time.monotonic() + 1.0

        async with inbox(self, ship) as handle_once:
            if self.route.via == POSTGRES:
                async with self._reading_outbox(handle):
                    yield
                return
            async with self._broker() as broker:
                subscribe = partial(broker.subscriber, decoder=_undecoded)
                if self.route.via == KAFKA:
                    options = {"group_id": GROUP, "max_records": AT_ONCE, "fetch_max_wait_ms": 100}
                    subscribe(NAME, batch=True, ack_policy=AckPolicy.MANUAL, **options)(handle_batch)
                else:
                    subscribe(RabbitQueue(NAME, declare=False), ack_policy=AckPolicy.NACK_ON_ERROR)(handle)
                await broker.start()
                yield

    def _broker(self) -> Any:
        from faststream.kafka import KafkaBroker
        from faststream.rabbit import Channel, RabbitBroker

        if self.route.via == KAFKA:
            return KafkaBroker(self.route.address, acks="all", enable_idempotence=True, logger=None, apply_types=False)
        channel = Channel(prefetch_count=PREFETCH, publisher_confirms=True)
        return RabbitBroker(self.route.address, default_channel=channel, logger=None, apply_types=False)

    @asynccontextmanager
    async def _reading_outbox(self, handler: Callable[[Message], Awaitable[None]]) -> AsyncIterator[None]:
        from faststream_outbox import OutboxBroker

        async with self._database() as (engine, table):
            outbox = OutboxBroker(engine, outbox_table=table, logger=None, apply_types=False)
            options: dict[str, Any] = {
                "fetch_batch_size": AT_ONCE,
                "min_fetch_interval": 0.01,
                "terminal_flush_batch_size": 100,
            }
            outbox.subscriber(NAME, max_workers=WORKERS, decoder=_undecoded, **options)(handler)
            await outbox.start()
            try:
                yield
            finally:
                await outbox.stop()

    @asynccontextmanager
    async def _database(self) -> AsyncIterator[tuple[AsyncEngine, Table]]:
        from faststream_outbox import make_outbox_table
        from sqlalchemy import MetaData

        async with engine_at(self.route.dsn) as engine:
            yield engine, make_outbox_table(MetaData(), table_name=self.outbox)


async def _undecoded(message: Message) -> Message:
    return message
