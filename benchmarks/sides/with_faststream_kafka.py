"""FastStream on Kafka with a batch handler, which is its fastest form."""

import asyncio
import time

from faststream import AckPolicy, StreamMessage
from faststream.kafka import KafkaBroker

from .work import CLAIM, COMMIT_INTERVAL, Work


async def consume(work: Work) -> None:
    plan = work.plan
    left = plan.count
    commit_at = 0.0

    async def bodies_of(batch: StreamMessage[object]) -> object:
        return batch.body

    async def handle(bodies: list[bytes]) -> None:
        nonlocal left, commit_at
        await work.handle_all(bodies, work.decode)
        left -= len(bodies)
        if not left or time.monotonic() > commit_at:
            await broker.context.get_local("message").ack()
            commit_at = time.monotonic() + COMMIT_INTERVAL

    broker = KafkaBroker(plan.address, logger=None, apply_types=False)
    broker.subscriber(
        plan.name,
        group_id=plan.group,
        auto_offset_reset="earliest",
        ack_policy=AckPolicy.MANUAL,
        batch=True,
        max_records=CLAIM,
        decoder=bodies_of,
    )(handle)
    await broker.start()
    await asyncio.Future()
