"""A loop on aiormq, with one acknowledgement per batch. aio-pika is a layer over this client."""

import asyncio

import aiormq

from .work import CLAIM, PREFETCH, Work


async def consume(work: Work) -> None:
    plan = work.plan
    connection = await aiormq.connect(plan.url)
    channel = await connection.channel()
    await channel.basic_qos(prefetch_count=PREFETCH)
    deliveries = asyncio.Queue[aiormq.abc.DeliveredMessage]()
    await channel.basic_consume(plan.name, deliveries.put)
    for left in range(plan.count, 0, -CLAIM):
        batch = [await deliveries.get() for _ in range(min(left, CLAIM))]
        await work.handle_all([delivery.body for delivery in batch], work.decode)
        await channel.basic_ack(batch[-1].delivery_tag or 0, multiple=True)
    await asyncio.Future()
