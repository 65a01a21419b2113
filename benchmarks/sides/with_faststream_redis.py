"""FastStream on Redis with a batch handler, which is its fastest form. It acknowledges a batch with one command."""

import asyncio

import msgspec
from faststream import StreamMessage
from faststream.redis import RedisBroker, StreamSub

from .work import CLAIM, Work

_split = msgspec.json.Decoder(list[msgspec.Raw]).decode  # FastStream joins a batch into one JSON array


def _broker(url: str) -> RedisBroker:
    return RedisBroker(url, logger=None, apply_types=False)  # type: ignore[arg-type, unused-ignore]


async def fill(work: Work) -> None:
    plan = work.plan
    async with _broker(plan.url) as broker:
        client = await broker.connect()
        await client.xgroup_create(plan.name, plan.group, "0", mkstream=True)
        for chunk in work.chunks():
            pipeline = client.pipeline(transaction=False)
            for payload in chunk:
                await broker.publish(msgspec.json.encode(payload), stream=plan.name, pipeline=pipeline)
            await pipeline.execute()


async def consume(work: Work) -> None:
    async def decoder(batch: StreamMessage[object]) -> list[bytes]:
        return list(map(bytes, _split(batch.body)))

    async def handle(bodies: list[bytes]) -> None:
        await work.handle_all(bodies, work.decode)

    plan = work.plan
    broker = _broker(plan.url)
    stream = StreamSub(plan.name, group=plan.group, consumer="peer", batch=True, max_records=CLAIM)
    broker.subscriber(stream=stream, decoder=decoder)(handle)
    await broker.start()
    await asyncio.Future()
