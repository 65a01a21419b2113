"""FastStream at its fastest settings that still deliver at least once.

It has no logger and no dependency injection (``apply_types=False``), and decodes with msgspec, as streamfw does.

On Kafka, its default ``ACK_FIRST`` leaves commits to the client's timer, which may commit a record before it is
handled. ``ACK`` commits after each call of the handler. With ``MANUAL`` and one worker, a handler may commit now and
then, for all that came before.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Any

import msgspec

from benchmarks.common import rabbit_queue, topic
from benchmarks.common.orders import BATCH, Order
from benchmarks.common.queue import Job
from benchmarks.common.source_loop import CLAIM
from benchmarks.common.tally import Tally, decode
from benchmarks.harness import Sample, Window
from streamfw.message import new_message_id

SETTINGS = "FastStream has no logger, `apply_types=False`, and msgspec as its decoder."
_LEAN: dict[str, Any] = {"logger": None, "apply_types": False}
_decode = msgspec.json.Decoder(Order).decode


async def _one(message: Any) -> Order:
    return _decode(message.body)


async def _many(message: Any) -> list[Order]:
    return [_decode(body) for body in message.body]


@asynccontextmanager
async def _started(broker: Any) -> AsyncIterator[None]:
    await broker.start()
    try:
        yield
    finally:
        await broker.stop()


async def read_kafka(bootstrap: str, group: str, window: Window, count: int, batch: bool) -> Sample:
    """Measure from the first handled message to the last commit. It commits once a second."""
    from faststream import AckPolicy
    from faststream.kafka import KafkaBroker

    broker, finished = KafkaBroker(bootstrap, **_LEAN), asyncio.Event()
    handled, first, due = 0, 0, 0.0

    async def handle(orders: Any) -> None:
        nonlocal handled, first, due
        handled += len(orders) if batch else 1
        if not first:
            first = handled
            window.__enter__()
        if handled == count or time.monotonic() > due:
            await broker.context.get_local("message").ack()
            due = time.monotonic() + 1
        if handled == count:
            window.__exit__()
            finished.set()

    options: Any = {"batch": True, "max_records": BATCH} if batch else {}
    policy = AckPolicy.MANUAL
    broker.subscriber(topic.NAME, group_id=group, ack_policy=policy, decoder=_many if batch else _one, **options)(
        handle
    )
    async with _started(broker):
        await finished.wait()
    return window.sample(count - first)


@asynccontextmanager
async def kafka_sends(bootstrap: str) -> AsyncIterator[Callable[[Sequence[tuple[bytes, str]]], Awaitable[None]]]:
    """Yield a function that publishes bodies with keys, and waits for each."""
    from faststream.kafka import KafkaBroker

    async with KafkaBroker(bootstrap, acks="all", enable_idempotence=True, **_LEAN) as broker:

        async def publish(mine: Sequence[tuple[bytes, str]]) -> None:
            for value, key in mine:
                await broker.publish(value, topic.OUT, key=key.encode())

        yield publish


@asynccontextmanager
async def read_rabbit(node: rabbit_queue.Node, count: int) -> AsyncIterator[None]:
    """Its handlers run concurrently, so each message needs an acknowledgement of its own."""
    from faststream import AckPolicy
    from faststream.rabbit import Channel, RabbitBroker, RabbitQueue

    broker, finished = RabbitBroker(node.url, **_LEAN), asyncio.Event()

    async def handle(order: Order) -> None:
        nonlocal count
        count -= 1
        if not count:
            finished.set()

    queue, channel = RabbitQueue(rabbit_queue.NAME, declare=False), Channel(prefetch_count=rabbit_queue.PREFETCH)
    broker.subscriber(queue, channel=channel, ack_policy=AckPolicy.ACK, decoder=_one)(handle)
    async with _started(broker):
        await finished.wait()
        yield


@asynccontextmanager
async def rabbit_sends(node: rabbit_queue.Node) -> AsyncIterator[Callable[[Sequence[bytes]], Awaitable[None]]]:
    """Yield a function that publishes bodies, and waits for each confirm."""
    from faststream.rabbit import Channel, RabbitBroker

    confirming = Channel(publisher_confirms=True, on_return_raises=True)
    async with RabbitBroker(node.url, default_channel=confirming, **_LEAN) as broker:

        async def publish(mine: Sequence[bytes]) -> None:
            for one in mine:
                await broker.publish(one, rabbit_queue.OUT, message_id=new_message_id(), persist=True, mandatory=True)

        yield publish


async def publish_redis(url: str, name: str, job: Job) -> None:
    """Append a job to a stream in FastStream's own format, which it reads fastest."""
    from faststream.redis import RedisBroker

    async with RedisBroker(url, **_LEAN) as broker:
        await broker.publish(msgspec.structs.asdict(job), stream=name)


@asynccontextmanager
async def read_redis(url: str, name: str, group: str, tally: Tally) -> AsyncIterator[None]:
    """It acknowledges each message. More workers make it slower."""
    from faststream.redis import RedisBroker, StreamSub

    async def decoder(message: Any) -> Job:
        return decode(message.body)

    broker = RedisBroker(url, **_LEAN)
    broker.subscriber(stream=StreamSub(name, group=group, consumer="peer", max_records=1000), decoder=decoder)(
        tally.one
    )
    async with _started(broker):
        yield


@asynccontextmanager
async def read_nats(url: str, name: str, stream: str, durable: str, tally: Tally) -> AsyncIterator[None]:
    """It joins a pull consumer that exists, and acknowledges each message without waiting for an answer."""
    from faststream import AckPolicy
    from faststream.nats import JStream, NatsBroker, PullSub

    async def decoder(message: Any) -> Job:
        return decode(message.body)

    broker = NatsBroker(url, **_LEAN)
    options: Any = {"stream": JStream(stream, declare=False), "durable": durable, "pull_sub": PullSub(CLAIM)}
    broker.subscriber(name, ack_policy=AckPolicy.ACK, decoder=decoder, **options)(tally.one)
    async with _started(broker):
        yield
