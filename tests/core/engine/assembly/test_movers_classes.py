"""Classes of other libraries with our names, and the counterpart of their reject."""

import pytest
from faststream import rabbit as theirs
from faststream.redis import PubSub, StreamSub

from streamfw import App, Publisher, Reject, subscriber
from streamfw.testing import TestApp
from streamfw_rabbit import RabbitQueue


@pytest.mark.parametrize(
    ("source", "url", "advice"),
    [
        (theirs.RabbitQueue("orders"), "amqp://127.0.0.1:1", "use streamfw_rabbit.RabbitQueue"),
        (theirs.RabbitQueue("orders"), "memory://", "use streamfw_rabbit.RabbitQueue"),
        (theirs.RabbitExchange("orders"), "amqp://127.0.0.1:1", "exchange=streamfw_rabbit.Exchange"),
        (RabbitQueue("a", exchange=theirs.RabbitExchange("b")), "amqp://127.0.0.1:1", "use streamfw_rabbit.Exchange"),
        (PubSub("orders"), "redis://127.0.0.1:1", "use streamfw_redis.Channel"),
        (StreamSub("orders"), "redis://127.0.0.1:1", "give its name as text"),
    ],
)
def test_a_foreign_class_is_named_with_its_package(source, url, advice):
    async def ship(number: int) -> None: ...

    with pytest.raises(ExceptionGroup) as refused:
        App(subscriber(source)(ship), name="default", broker=url).build()
    (error,) = refused.value.exceptions
    assert "is the class of faststream" in str(error)
    assert advice in str(error)


@pytest.mark.parametrize("dead_letter", ["failed", None])
async def test_a_test_sees_a_rejection(dead_letter, caplog):
    @subscriber(RabbitQueue("orders"), dead_letter=dead_letter, on_error={Exception: Reject})
    async def ship(number: int) -> None:
        raise ValueError("over the limit")

    async with TestApp(App(ship, broker="amqp://127.0.0.1:1")) as tb:
        await tb.publish("orders", 1)
        with pytest.raises(ValueError, match="over the limit"):
            await tb.settle()
        (received,) = tb.received(ship)
        assert type(received.outcome) is Reject
    assert "is rejected (attempt 1): ValueError: over the limit" in caplog.text


@pytest.mark.parametrize(
    "target", [theirs.RabbitQueue("orders"), theirs.RabbitExchange("orders"), RabbitQueue("orders")]
)
def test_a_publisher_takes_the_name_of_a_queue_or_exchange(target):
    with pytest.raises(ExceptionGroup, match=r"write Publisher\('orders'\)"):
        App(broker="memory://", publishers=[Publisher(target)]).build()
