"""Classes of other libraries with our names, and the counterpart of their reject."""

import pytest
from faststream import rabbit as theirs
from faststream.redis import PubSub, StreamSub

from streamfw import App, Publisher, Reject, subscriber
from streamfw.testing import TestApp
from streamfw_rabbit import RabbitQueue
from tests.core.app.test_first_steps import mistakes
from tests.core.engine.assembly.test_wildcards import app_of


@pytest.mark.parametrize(
    ("source", "url"),
    [
        (theirs.RabbitQueue("orders"), "amqp://127.0.0.1:1"),
        (theirs.RabbitQueue("orders"), "memory://"),
        (theirs.RabbitExchange("orders"), "amqp://127.0.0.1:1"),
        (PubSub("orders"), "redis://127.0.0.1:1"),
        (StreamSub("orders"), "redis://127.0.0.1:1"),
    ],
)
def test_a_foreign_class_is_refused(source, url):
    assert "is not a source of" in mistakes(app_of(source, url))


def test_a_foreign_exchange_is_refused():
    source = RabbitQueue("a", exchange=theirs.RabbitExchange("b"))
    assert "use streamfw_rabbit.Exchange" in mistakes(app_of(source, "amqp://127.0.0.1:1"))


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
