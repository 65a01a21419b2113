"""A task that outlives its transactional handler."""

import asyncio

import pytest
from aiokafka import AIOKafkaProducer

from streamfw import subscriber
from streamfw.errors import Rejected
from tests.brokers.kafka.kafka_apps import app_of, filled
from tests.helpers import eventually


async def test_a_publish_during_the_commit_is_rejected(kafka, monkeypatch):
    name, committed, tasks = await filled(kafka, 1), asyncio.Event(), []
    commit = AIOKafkaProducer.commit_transaction

    async def slow_commit(producer):
        await commit(producer)
        committed.set()
        await asyncio.wait(tasks)

    async def publish_later():
        await committed.wait()
        await app.publish(name, 2)

    @subscriber(name, transactional=True)
    async def handle(number: int) -> None:
        tasks.append(asyncio.create_task(publish_later()))

    monkeypatch.setattr(AIOKafkaProducer, "commit_transaction", slow_commit)
    async with app_of(kafka, handle).running() as app:
        await eventually(lambda: tasks)
        with pytest.raises(Rejected):
            await tasks[0]
