"""AMQP's ``expiration`` of messages from other clients."""

import time
from datetime import UTC, datetime

import pytest

from streamfw import App, DeadLetter, Message, Retry, subscriber
from streamfw_rabbit import RabbitBroker
from streamfw_rabbit.amqp.message_headers import add_expiration_header
from streamfw_rabbit.amqp.values import Properties
from tests.brokers.rabbit.rabbit_broker_kit import Raw, new_name
from tests.helpers import eventually
from tests.services.rabbit import Rabbit


async def test_the_expiration_outlasts_a_retry_and_not_a_requeue(
    rabbit: Rabbit, other: Raw, caplog: pytest.LogCaptureFixture
) -> None:
    name, seen, requeued = new_name(), list[Message](), False

    @subscriber(name, expired=DeadLetter, max_age=10**8)
    async def handle(message: Message) -> None:
        seen.append(message)
        if message.body.startswith(b"short") and not requeued:
            raise Retry(after=2.5)

    app = App(handle, name="default", broker=RabbitBroker(rabbit.url))
    async with app.running():
        await other.publish(name, name, b"short", expiration="1500")
        await other.publish(name, name, b"short, stamped", expiration="1500", timestamp=datetime.now(UTC))
        await other.publish(
            name, name, b"late clock", expiration="600000", timestamp=datetime.fromtimestamp(time.time() - 3600, UTC)
        )
        await other.publish(name, name, b"no time")
        letters = await app.connection().dead_letters(f"{name}.dead")

        async def two_are_dead() -> bool:
            return len(await letters.list()) >= 2

        await eventually(two_are_dead)
        assert sorted(letter.body for letter in await letters.list()) == [b"short", b"short, stamped"]
        assert {one.attempt for one in seen} == {1}
        await eventually(lambda: {one.body for one in seen} >= {b"late clock", b"no time"})
        assert "has no timestamp" in caplog.text
        seen.clear()
        requeued, began = True, int(time.time())
        assert await letters.requeue() == 2
        await eventually(lambda: len(seen) == 2)
        assert all(one.timestamp >= began and not one.headers for one in seen)


def test_an_expiration_of_zero_lets_a_delivered_message_begin() -> None:
    table = add_expiration_header(Properties(expiration="0"))
    assert table["streamfw-expires"] == "1.0"
