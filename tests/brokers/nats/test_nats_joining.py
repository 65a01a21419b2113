"""Streams and consumers of other teams, with FastStream at the other end."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from faststream import Context
from faststream import nats as theirs

from streamfw import Message, Retry, subscriber
from streamfw.discarding import discard, purge
from streamfw.errors import BrokerRefused, NotPutBack
from streamfw_nats import NatsConsumer
from tests.helpers import eventually

from .kit import app_of, broker_of, existing, has_counted, member_of

JOINED = NatsConsumer("orders.*", stream="SHOP", durable="billing")


@asynccontextmanager
async def faststream_at(server, seen):
    """A service that reads ``orders.asked`` from the stream SHOP, and replies."""
    broker = theirs.NatsBroker(server.url, logger=None, connect_timeout=60)

    @broker.subscriber("orders.asked", stream=theirs.JStream("SHOP", declare=False), durable="theirs", pull_sub=True)
    async def double(order: dict, message=Context()) -> dict:
        seen.append(message)
        return {"id": 2 * order["id"]}

    await broker.start()
    try:
        yield broker
    finally:
        await broker.stop()


async def test_faststream_publishes_and_asks(own_nats):
    existing(own_nats, filter_subject="orders.new")
    seen = []

    @subscriber(NatsConsumer("orders.new", stream="SHOP", durable="billing"))
    async def bill(order: dict, message: Message) -> dict:
        seen.append((message.name, order, message.correlation_id, message.headers.get("tenant")))
        return {"billed": order["id"]}

    async with app_of(own_nats, bill).running(), faststream_at(own_nats, []) as faststream:
        options = {"stream": "SHOP", "timeout": 60}
        await faststream.publish({"id": 1}, "orders.new", correlation_id="c1", headers={"tenant": "Müller"}, **options)
        reply = await faststream.request({"id": 2}, "orders.new", correlation_id="c2", **options)
        assert (await reply.decode(), reply.correlation_id) == ({"billed": 2}, "c2")
    assert seen == [("orders.new", {"id": 1}, "c1", "Müller"), ("orders.new", {"id": 2}, "c2", None)]


async def test_faststream_reads_and_replies(own_nats):
    existing(own_nats)
    seen = []
    async with faststream_at(own_nats, seen), app_of(own_nats).running() as app:
        headers = {"tenant": "Müller", "binary": b"\xff\r\n"}
        message_id = await app.publish("orders.asked", {"id": 1}, headers=headers, correlation_id="c1")
        assert await app.request("orders.asked", {"id": 2}, reply=dict, timeout=60) == {"id": 4}
    assert (seen[0].message_id, seen[0].correlation_id, seen[0].headers["tenant"]) == (message_id, "c1", "Müller")
    assert own_nats.api("STREAM.NAMES")["streams"] == ["SHOP"]


async def test_a_dead_letter_returns_to_its_subject_unless_another_client_would_get_it(own_nats):
    existing(own_nats)
    seen = []

    @subscriber(JOINED, attempts=1)
    async def bill(message: Message) -> None:
        seen.append((message.name, dict(message.headers)))
        raise ValueError("out of paper")

    async with app_of(own_nats, bill).running() as app:
        await app.publish("orders.asked", {"id": 1})
        letters = await app.connection().dead_letters("billing.dead")
        await eventually(letters.list)
        assert await letters.requeue() == 1
        await eventually(letters.list)
        config = {"durable_name": "theirs", "ack_policy": "explicit"}
        own_nats.api("CONSUMER.DURABLE.CREATE.SHOP.theirs", {"stream_name": "SHOP", "config": config})
        with pytest.raises(NotPutBack, match=r"'theirs'.* would get it too"):
            await letters.requeue()
        assert len(await letters.list()) == 1
    assert seen == [("orders.asked", {})] * 2


async def test_an_operator_sees_and_removes_the_messages_of_a_joined_consumer(own_nats):
    existing(own_nats)
    async with member_of(broker_of(own_nats), JOINED, dead_letter="billing.dead") as member:
        connection, subscription = member.connection, member.subscription
        sent = [(await member.send(f"orders.{number}", b"x"))[0] for number in range(4)]
        await has_counted(own_nats, "SHOP", "billing", 4)
        (status,) = await connection.queues([subscription])
        assert (status.name, status.waiting, status.consumers) == ("billing", 4, 1)
        assert (await discard(connection, subscription, sent[2], dead_letter=True)).count == 1
        assert [one.name for one in await connection.peek(subscription)] == ["orders.0", "orders.1", "orders.3"]
        assert (await purge(connection, subscription)).count == 3
        assert await (await connection.dead_letters("billing.dead")).requeue() == 1
        assert [(one.name, one.attempt) for one in await member.take(1)] == [("orders.2", 1)]
    assert own_nats.api("STREAM.INFO.SHOP")["state"]["messages"] == 5, "the stream keeps its history"


@pytest.mark.parametrize(
    ("consumer", "dead_letter", "words"),
    [
        ({"deliver_subject": "pushed"}, None, "is a push consumer"),
        ({"ack_policy": "all"}, None, "has the ack policy 'all'"),
        ({"headers_only": True}, None, "delivers only headers"),
        ({}, "orders.dead", "covers its own dead letters"),
    ],
)
async def test_a_consumer_that_cannot_keep_the_promises_is_refused(own_nats, consumer, dead_letter, words):
    existing(own_nats, **consumer)
    source = NatsConsumer("orders.new", stream="SHOP", durable="billing")
    with pytest.raises(BrokerRefused, match=f"'billing' of the stream 'SHOP' {words}"):
        async with member_of(broker_of(own_nats), source, dead_letter=dead_letter):
            pass


async def test_a_missing_consumer_is_not_created(own_nats):
    with pytest.raises(BrokerRefused, match="'billing' of the stream 'SHOP' does not exist"):
        async with member_of(broker_of(own_nats), JOINED):
            pass


async def test_without_a_bucket_retries_wait_in_the_process(own_nats):
    existing(own_nats)
    attempts, done = [], asyncio.Event()

    @subscriber(JOINED, attempts=3, dead_letter=None)
    async def bill(message: Message) -> None:
        attempts.append(message.attempt)
        if message.attempt == 1:
            raise Retry(after=0.01)
        done.set()

    async with app_of(own_nats, bill, declare="passive", bucket="").running() as app:
        await app.publish("orders.new", 1)
        await done.wait()
    assert attempts == [1, 2]
    assert own_nats.api("STREAM.NAMES")["streams"] == ["SHOP"]
    assert own_nats.api("CONSUMER.INFO.SHOP.billing")["num_ack_pending"] == 0


async def test_a_consumer_must_not_cover_the_letters_that_on_dead_letter_passes_on(own_nats):
    existing(own_nats)
    source = NatsConsumer("orders.new", stream="SHOP", durable="billing")
    names = {"dead_letter": "on-dead-letter.shop.billing", "listed_at": "orders.dead"}
    with pytest.raises(BrokerRefused, match="covers its own dead letters"):
        async with member_of(broker_of(own_nats), source, **names):
            pass
