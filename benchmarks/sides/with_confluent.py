"""A loop on confluent-kafka."""

import time

from confluent_kafka import Consumer

from .work import CLAIM, COMMIT_INTERVAL, Work

NO_TELEMETRY = {"enable.metrics.push": False}
# By default a full buffer stops fetches for a second, and most of a backlog would be fetched before the window.
# This buffer is as large as one fetch of aiokafka from four partitions.
SETTINGS = {"fetch.queue.backoff.ms": 10, "queued.max.messages.kbytes": 4096, **NO_TELEMETRY}


async def consume(work: Work) -> None:
    plan = work.plan
    group = {"group.id": plan.group, "auto.offset.reset": "earliest", "enable.auto.commit": False}
    consumer = Consumer({"bootstrap.servers": plan.address, **group, **SETTINGS})
    consumer.subscribe([plan.name])
    commit_at = None
    while True:
        if records := consumer.consume(CLAIM, 0) or consumer.consume(1, 0.1):
            await work.handle_all([record.value() or b"" for record in records], work.decode)
            commit_at = commit_at or time.monotonic() + COMMIT_INTERVAL
        if commit_at and time.monotonic() > commit_at:
            consumer.commit(asynchronous=True)
            commit_at = None
