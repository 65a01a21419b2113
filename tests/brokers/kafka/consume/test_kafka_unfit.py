"""Records that cannot be published again as they are: they end as dead letters, and are tried again, all the same."""

import random

import pytest

from streamfw import DeadLetter, Message, Retry, subscriber
from streamfw.message import ERROR, LEFT_OUT
from streamfw_kafka import Topic
from tests.brokers.kafka.kafka_apps import GROUP, all_committed, app_of, broker_of, fill, topic
from tests.brokers.kafka.kafka_kit import desk, new_name, read
from tests.helpers import eventually
from tests.services.kafka import Kafka

LIMIT = 4000
NOISE = random.Random(1).randbytes(100_000)  # no compression makes it smaller


async def test_a_dead_letter_leaves_out_what_does_not_fit(kafka: Kafka) -> None:
    name = await topic(kafka, 1)
    await kafka.create_topic(f"{name}.dead", 1, max_message_bytes=LIMIT)

    @subscriber(name)
    async def handle(message: Message) -> None:
        raise DeadLetter("no")

    headers = [("small", b"1"), ("large", NOISE[:LIMIT]), ("twice", b"1"), ("twice", b"2")]
    await fill(kafka, name, [b"it"], headers=headers)
    async with app_of(kafka, handle).running():
        await all_committed(kafka, name)
    (letter,) = await read(kafka, f"{name}.dead")
    told = dict(letter.headers)
    assert (letter.value, told["small"], told[ERROR], told[LEFT_OUT]) == (b"it", b"1", b"no", b"large")
    assert [value for each, value in letter.headers if each == "twice"] == [b"1", b"2"]


async def test_a_body_that_no_dead_letter_can_have_holds_up_no_drain(kafka: Kafka) -> None:
    """It is tried again: the topic's limit can be raised."""
    name = await topic(kafka, 1)
    await kafka.create_topic(f"{name}.dead", 1, max_message_bytes=LIMIT)

    @subscriber(name)
    async def handle(message: Message) -> None:
        raise DeadLetter("no")

    await fill(kafka, name, [NOISE[:LIMIT]], headers=[("small", b"1")])
    app = app_of(kafka, handle, drain_timeout=600)
    async with app.running():
        await eventually(lambda: "max.message.bytes" in next(iter(app.health().subscribers.values())).detail)


async def test_what_does_not_fit_into_the_retry_topic_waits_in_the_process(kafka: Kafka) -> None:
    name, seen = await topic(kafka, 1), []
    retries = await kafka.create_topic(f"{name}.{GROUP}.retry", 1, max_message_bytes=LIMIT)

    @subscriber(Topic(name, retry_topic=True, retry_after=0.0))
    async def handle(message: Message) -> None:
        seen.append((len(message.body), message.attempt))
        if message.attempt < 3:
            raise Retry(after=0.05)

    await fill(kafka, name, [b"x" * LIMIT])
    await fill(kafka, name, [b"x" * 100])
    async with app_of(kafka, handle).running():
        await all_committed(kafka, name)
        await eventually(lambda: len(seen) == 6)
        await all_committed(kafka, retries)
    assert sorted(seen) == [(100, 1), (100, 2), (100, 3), (LIMIT, 1), (LIMIT, 2), (LIMIT, 3)]
    assert {len(record.value) for record in await read(kafka, retries)} == {100}


@pytest.mark.long
@pytest.mark.parametrize(
    ("body", "options"),
    [(bytes(5_000_000), {}), (NOISE * 50, {}), (NOISE * 50, {"max_request": 500_000})],
    ids=["gzip suffices", "only zstd suffices", "max_request"],
)
async def test_a_record_that_fits_only_compressed_becomes_a_dead_letter_and_returns(
    kafka: Kafka, body: bytes, options: dict[str, int]
) -> None:
    name, group = await topic(kafka, 1), new_name("group")

    @subscriber(name)
    async def handle(message: Message) -> None:
        raise DeadLetter("no")

    await fill(kafka, name, [body], compression_type="zstd", max_request_size=2 * len(body))
    async with app_of(kafka, handle, name=group, **options).running():
        await all_committed(kafka, name, group)
    (letter,) = await read(kafka, f"{name}.dead")
    assert letter.value == body and LEFT_OUT not in dict(letter.headers)
    async with broker_of(kafka, **options).connect() as connection:
        assert await (await connection.dead_letters(f"{name}.dead")).requeue() == 1
    assert [record.value == body for record in await read(kafka, name)] == [True, True]


async def test_a_copy_keeps_its_place_while_it_is_compressed(kafka: Kafka) -> None:
    name = await topic(kafka, 1, max_message_bytes=LIMIT)
    bodies = [b"first", b"x" * 2 * LIMIT, NOISE[: 2 * LIMIT], b"last"]
    async with desk(kafka.url) as it:
        first, large, noise, last = await it.publish(name, *bodies, key="k", stored=True)
    assert (first, large, last) == (None, None, None)
    assert "even when compressed; raise the topic's max.message.bytes above 8" in str(noise)
    assert [record.value for record in await read(kafka, name)] == [bodies[0], bodies[1], bodies[3]]
