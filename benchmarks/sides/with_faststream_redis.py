"""FastStream on Redis with a batch handler, which is its fastest form. It acknowledges a batch with one command."""

import asyncio

from faststream.redis import RedisBroker, StreamSub

from .work import CLAIM, Payload, Work


async def fill(work: Work) -> None:
    plan = work.plan
    async with RedisBroker(plan.url, logger=None) as broker:
        client = await broker.connect()
        await client.xgroup_create(plan.name, plan.group, "0", mkstream=True)
        for chunk in work.chunks():
            pipeline = client.pipeline(transaction=False)
            for payload in chunk:
                await broker.publish(payload, stream=plan.name, pipeline=pipeline)
            await pipeline.execute()


async def consume(work: Work) -> None:
    async def handle(payloads: list[Payload]) -> None:
        await work.handle_all(payloads, work.convert)

    plan = work.plan
    broker = RedisBroker(plan.url, logger=None, apply_types=False)
    stream = StreamSub(plan.name, group=plan.group, consumer="peer", batch=True, max_records=CLAIM)
    broker.subscriber(stream=stream)(handle)
    await broker.start()
    await asyncio.Future()
