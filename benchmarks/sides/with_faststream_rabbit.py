"""FastStream on RabbitMQ, where it has no batches. It starts a task for each delivery, so a semaphore limits them."""

import asyncio

from faststream import AckPolicy, StreamMessage
from faststream.rabbit import Channel, RabbitBroker, RabbitQueue

from .work import AT_ONCE, PREFETCH, Order, Work


async def consume(work: Work) -> None:
    async def decoder(message: StreamMessage[object]) -> Order:
        return work.decode(message.body)

    async def handle(order: Order) -> None:
        async with handlers:
            await work.handle(order)

    plan = work.plan
    handlers = asyncio.Semaphore(AT_ONCE)
    broker = RabbitBroker(plan.url, logger=None, apply_types=False)
    queue = RabbitQueue(plan.name, declare=False)
    channel = Channel(prefetch_count=PREFETCH)
    broker.subscriber(queue, channel=channel, ack_policy=AckPolicy.ACK, no_reply=True, decoder=decoder)(handle)
    await broker.start()
    await asyncio.Future()
