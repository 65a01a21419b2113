"""A loop on pika, with one acknowledgement per batch."""

from itertools import islice

import pika

from .work import CLAIM, PATIENCE, PREFETCH, Work


async def consume(work: Work) -> None:
    plan = work.plan
    channel = pika.BlockingConnection(pika.URLParameters(plan.url)).channel()
    channel.basic_qos(prefetch_count=PREFETCH)
    deliveries = islice(channel.consume(plan.name), plan.count)
    while batch := list(islice(deliveries, CLAIM)):
        await work.handle_all([body for _, _, body in batch], work.decode)
        last, _, _ = batch[-1]
        channel.basic_ack(last.delivery_tag, multiple=True)
    channel.connection.sleep(PATIENCE)
