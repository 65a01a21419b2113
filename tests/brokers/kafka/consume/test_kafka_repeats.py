"""Middleware repeats a failed call in one of Kafka's transactions."""

import asyncio
from collections import Counter
from contextlib import suppress

import pytest
import sqlalchemy
from aiokafka import AIOKafkaProducer
from aiokafka.errors import KafkaError

from streamfw import Ack, Batch, Message, PartialFailure, subscriber
from streamfw.errors import BrokerRefused, Rejected
from streamfw.orm.current import current_connection
from streamfw.unit_of_work import after_commit, current_unit
from streamfw_kafka import Transaction
from tests.brokers.kafka.kafka_apps import all_committed, app_of, filled, topic
from tests.features.transactions.test_overlapping_calls import does_both, first_call_fails

from .test_kafka_transactions import seen


class Shop:
    def __init__(self, kafka, out):
        self.kafka = kafka
        self.out = out
        self.calls = Counter()

    async def publish(self, number):
        await self.app.publish(self.out, {"id": number})

    def fail_once(self, key=None):
        self.calls[key] += 1
        if self.calls[key] == 1:
            raise LookupError

    async def committed(self, handler, *middleware, count=1, **options):
        name = await filled(self.kafka, count, 1)
        self.app = app_of(self.kafka, subscriber(name, transactional=True, middleware=middleware, **options)(handler))
        async with self.app.running():
            await all_committed(self.kafka, name)
        return await seen(self.kafka, self.out)


@pytest.fixture
async def shop(kafka):
    return Shop(kafka, await topic(kafka, 1))


async def again(message, call_next):
    with suppress(LookupError, PartialFailure):
        return await call_next(message)
    return await call_next(message)


async def test_only_the_failed_call_is_undone(shop):
    steps = []

    async def noting(message, call_next):
        await shop.publish(1)
        await current_unit().connection.send(shop.out, b'{"id":2}')
        with suppress(LookupError):
            return await call_next(message)
        await shop.publish(3)
        return await call_next(message)

    async def handle(number: int, producer: Transaction) -> None:
        with pytest.raises(BrokerRefused, match="not in a database"):
            current_connection()
        await shop.publish(4)
        await producer.send(shop.out, b'{"id":5}')
        await after_commit(lambda: steps.append(number))
        shop.fail_once(number)

    assert await shop.committed(handle, again, noting, count=2) == sorted([1, 2, 3, 4, 5] * 2)
    assert steps == [0, 1]


@pytest.mark.parametrize("parks", [False, True])
async def test_an_acknowledged_failure_commits_only_what_middleware_publishes_after_it(shop, parks):
    async def acknowledges(message, call_next):
        with suppress(LookupError):
            return await call_next(message)
        if parks:
            await shop.publish(9)
        return Ack()

    async def handle(number: int) -> None:
        await shop.publish(number)
        if number == 0:
            raise LookupError

    assert await shop.committed(handle, acknowledges, count=2) == ([1, 9] if parks else [1])


async def test_a_task_of_the_failed_call_publishes_nothing_later(shop):
    tasks, repeated = [], asyncio.Event()

    async def late():
        await repeated.wait()
        with suppress(Rejected):
            await shop.publish(1)

    async def handle(number: int) -> None:
        tasks.append(asyncio.create_task(late()))
        shop.fail_once()
        repeated.set()
        await asyncio.gather(*tasks)

    assert await shop.committed(handle, again) == [1]


async def in_parts(batch, call_next):
    places = set(range(len(batch.messages)))
    await asyncio.gather(*(again(batch.without(places - {place}), call_next) for place in places))


async def only_the_failed(batch, call_next):
    try:
        return await call_next(batch)
    except PartialFailure:
        return await call_next(batch.without(range(1, len(batch.messages))))


@pytest.mark.sampled
@pytest.mark.parametrize("middleware", [again, in_parts, only_the_failed])
async def test_each_message_of_a_batch_publishes_once(shop, middleware):
    async def handle(numbers: list[int]) -> None:
        await asyncio.gather(*map(shop.publish, numbers))
        if 0 in numbers:
            try:
                shop.fail_once()
            except LookupError as error:
                raise PartialFailure({0: error}) from None

    assert await shop.committed(handle, middleware, count=3, batch=Batch(3, wait=0.2)) == [0, 1, 2]


@pytest.mark.parametrize("obstacle", ["abort", "send_batch"])
async def test_a_call_that_cannot_be_undone_commits_nothing_and_uses_no_attempt(shop, monkeypatch, obstacle):
    attempts = []

    async def failing(producer):
        raise KafkaError("no coordinator")

    async def first(message, call_next):
        producer = current_unit().connection
        batch = producer.create_batch()
        batch.append(key=None, value=b'{"id":1}', timestamp=None)
        await producer.send_batch(batch, shop.out, partition=0)
        return await call_next(message)

    async def handle(message: Message) -> None:
        attempts.append(message.attempt)
        await shop.publish(2)
        shop.fail_once()

    if obstacle == "abort":
        monkeypatch.setattr(AIOKafkaProducer, "abort_transaction", failing)
    assert await shop.committed(handle, first, again) == [1, 2]
    assert set(attempts) == {1}


@pytest.mark.parametrize("failing", [{0}, {1, 2}], ids=str)
async def test_calls_that_overlap_have_their_effects_once(shop, failing):
    maybe_fail = first_call_fails(failing)
    steps = []

    async def handle(numbers: list[int]) -> None:
        await shop.publish(numbers[0])
        await after_commit(lambda: steps.extend(numbers))
        maybe_fail(numbers[0])

    assert await shop.committed(handle, does_both, count=3, batch=Batch(3, wait=1)) == [0, 1, 2]
    assert sorted(steps) == [0, 1, 2]


async def test_a_write_to_a_database_is_not_refused(shop):
    engine = sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool)

    async def handle(number: int) -> None:
        with engine.begin() as connection:
            connection.exec_driver_sql("create table orders (id int)")
            written.append(connection.exec_driver_sql("insert into orders values (1)").rowcount)

    written = []
    await shop.committed(handle)
    assert written == [1]
