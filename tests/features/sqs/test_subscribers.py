"""Queues that are shared with the subscribers and publishers of an app."""

import base64

import pytest

from streamfw import App, Message, Shared, subscriber
from streamfw_postgres import Log
from tests.helpers import eventually

from .kit import bodies

pytestmark = [pytest.mark.slow, pytest.mark.postgres, pytest.mark.xdist_group("sqs")]


async def test_from_boto3_to_a_subscriber_and_back(server, store):
    orders, answers = server.queue(fifo=True), server.queue()

    @subscriber(Shared(Log(orders.name)), group="sqs", ordered_by="key")
    async def double(number: int, message: Message) -> None:
        await app.publish(answers.name, 2 * number, key=message.key, headers={"tenant": message.headers["tenant"]})

    app = App(double, brokers={"default": store.dsn})
    values = {"tenant": {"DataType": "String", "StringValue": "ä"}}
    orders.send("1", "2", MessageGroupId="g", MessageAttributes=values)
    async with app.running():
        await eventually(lambda: orders.counts() == (0, 0, 0))
        got = answers.receive()
        assert bodies(got) == ["2", "4"]
        assert (got[0]["MessageAttributes"], got[0]["Attributes"]["MessageGroupId"]) == (values, "g")
        await app.publish(answers.name, b"\xff\0", headers={"raw": b"\xfe", "no name": "x", "AWS.SQS": "{"})
    (binary,) = answers.receive()
    assert base64.b64decode(binary["Body"]) == b"\xff\0"
    assert binary["MessageAttributes"]["streamfw-body-encoding"]["StringValue"] == "base64"
    assert binary["MessageAttributes"]["raw"] == {"DataType": "Binary", "BinaryValue": b"\xfe"}


async def test_a_publisher_keeps_its_own_delay(server, store):
    queue = server.queue(fifo=True)
    async with (app := App(brokers={"default": store.dsn})).running():
        for delay in 900, 3600:
            await app.publish(queue.name, 1, key="g", delay=delay)
    for delay in "0", "900", "0":
        queue.set_queue_attributes(Attributes={"DelaySeconds": delay})
        assert (queue.receive(), queue.counts()) == ([], (0, 0, 2))


async def test_another_group_loses_nothing_to_sqs_clients(other, store):
    seen = []

    @subscriber(Shared(Log("audited")))
    async def audit(number: int) -> None:
        seen.append(number)

    async with App(audit, name="default", brokers={"default": store.dsn}).running():
        queue = other.queue(name="audited")
    assert queue.attributes()["MessageRetentionPeriod"] == "1209600"  # the log keeps them for ever
    queue.send("1")
    queue.purge_queue()
    queue.send("2")
    assert bodies(queue.receive()) == ["2"]
    queue.delete_queue()
    other.queue(name="audited").send("3")
    assert bodies(queue.receive()) == ["3"]
    async with App(audit, name="default", brokers={"default": store.dsn}).running():
        await eventually(lambda: sorted(seen) == [1, 2, 3])
