"""FastStream on Kafka with single messages.

It runs several handlers of one partition at once only with ``ACK_FIRST``. Then the client commits by a timer, so a
crash can lose messages.
"""

import asyncio

from faststream import AckPolicy, StreamMessage
from faststream.kafka import KafkaBroker

from .work import AT_ONCE, COMMIT_INTERVAL, Order, Work


async def consume(work: Work) -> None:
    async def decoder(message: StreamMessage[object]) -> Order:
        return work.decode(message.body)

    plan = work.plan
    broker = KafkaBroker(plan.address, logger=None, apply_types=False)
    broker.subscriber(
        plan.name,
        group_id=plan.group,
        auto_offset_reset="earliest",
        ack_policy=AckPolicy.ACK_FIRST,
        auto_commit_interval_ms=int(COMMIT_INTERVAL * 1000),
        max_workers=AT_ONCE,
        no_reply=True,
        decoder=decoder,
    )(work.handle)
    await broker.start()
    await asyncio.Future()
