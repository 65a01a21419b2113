"""The fields of Kafka and RabbitMQ in a test app, and `clear`."""

from typing import Annotated

import fastapi
import pytest

from streamfw import App, Attempt, DeliveryField, Message, Retry, Shared, subscriber
from streamfw.testing import SyncTestApp, TestApp
from streamfw_kafka import Offset, Partition, Topic
from streamfw_kafka.protocol.records import encode_key_and_headers
from streamfw_rabbit import Exchange, MemoryOffsets, MessageProperties, RabbitQueue, RoutingKey, Stream

EVENTS = Exchange("events", "topic")


@pytest.mark.parametrize(
    ("source", "name", "key", "expected"),
    [
        (RabbitQueue("mail", exchange=EVENTS, bind="#"), "events", "user.created", "user.created"),
        (RabbitQueue("mail", exchange=EVENTS, bind="#"), "events", None, "events"),
        (RabbitQueue("mail", exchange=EVENTS, bind="#"), "events", "k" * 256, "events"),
        (RabbitQueue("mail"), "mail", "customer-7", "mail"),
        ("orders", "orders", "customer-7", "customer-7"),
    ],
    ids=["key", "no key", "long key", "queue", "plain name"],
)
def test_the_routing_key_is_the_one_that_rabbitmq_would_give(source, name, key, expected):
    seen = []

    @subscriber(source)
    def send(message: Message, routed_by: RoutingKey, properties: MessageProperties) -> Retry | None:
        seen.append((routed_by, properties.correlation_id))
        return Retry(after=0) if message.attempt == 1 else None

    with SyncTestApp(App(send)) as tb:
        tb.publish(name, 1, key=key, correlation_id="c")
        tb.advance(1)
    assert seen == [(expected, "c")] * 2


@pytest.mark.parametrize(
    "source",
    ["log", Topic("log"), Shared(Topic("log")), Stream("log", store=MemoryOffsets())],
    ids=lambda one: type(one).__name__,
)
async def test_offsets_count_the_messages_of_a_name_and_survive_a_retry(source):
    seen = []

    def place(partition: Partition, offset: Offset) -> tuple[int, int]:
        return partition, offset

    @subscriber(source)
    async def follow(
        number: int, at: Annotated[object, fastapi.Depends(place)], attempt: Annotated[int, Attempt]
    ) -> Retry | None:
        seen.append((number, at))
        return Retry(after=1) if (number, attempt) == (0, 1) else None

    async with TestApp(App(follow)) as tb:
        for number in range(2):
            await tb.publish("other", number)
            await tb.publish("log", number)
        await tb.advance(5)
    assert sorted(seen) == [(0, (0, 0)), (0, (0, 0)), (1, (0, 1))]


async def test_a_field_that_memory_lacks_is_refused_also_in_a_provider():
    def place(lsn: Annotated[int, DeliveryField("lsn")]) -> None: ...

    @subscriber("log", dependencies=[fastapi.Depends(place)])
    async def follow(number: int) -> None: ...

    with pytest.RaisesGroup(pytest.RaisesExc(match=r"parameter 'lsn' of provider \S*place takes the delivery's 'lsn'")):
        async with TestApp(App(follow)):
            pass


def test_clear_forgets_the_records_and_keeps_the_messages():
    @subscriber("orders", publishes="receipts")
    def ship(number: int) -> int:
        return number

    with SyncTestApp(App(ship)) as tb:
        tb.publish("orders", 1)
        tb.publish("orders", 2, delay=60)
        tb.settle()
        tb.clear()
        assert (tb.published("orders"), tb.published("receipts"), tb.received(ship)) == ([], [], [])
        tb.advance(61)
        assert [one.value for one in tb.published("receipts")] == [2]
        tb.assert_acked(ship, times=1)


@pytest.mark.parametrize("value", [b"\x00\xff\x80", b"text", bytearray(b"\xff"), memoryview(b"\xff")], ids=type)
async def test_the_manuals_form_of_a_binary_key_gives_kafka_the_same_bytes(value):
    async with TestApp(App()) as tb:
        with pytest.raises(ValueError, match="key="):
            await tb.publish("prices", 1, key=value)
        await tb.publish("prices", 1, key=bytes(value).decode("utf-8", "surrogateescape"))
        assert encode_key_and_headers(tb.published("prices")[0].message)[0] == value
