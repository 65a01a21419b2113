"""A pattern tells a dead letter from an event that has only inherited the letter's headers."""

import pytest

from streamfw import App, DeadLetter, Headers, Message, Retry, subscriber
from streamfw.message import ORIGIN
from streamfw.testing import TestApp
from streamfw_kafka import Topic
from tests.brokers.kafka import kafka_apps
from tests.brokers.kafka.kafka_kit import new_name
from tests.helpers import eventually


@pytest.mark.sampled
@pytest.mark.parametrize("letters", ["placed.dead", "failed"])
@pytest.mark.parametrize("kind", ["testapp", "kafka"])  # on NATS, a wildcard that takes dead letters is refused
async def test_a_pattern_gets_the_event_and_not_the_letter(kind, letters, request):
    prefix = new_name("p")
    names = [f"{prefix}.{end}" for end in ("placed", "paid", letters, "parked", "placed.shop.retry")]
    placed, paid, failed, parked, _ = names
    broker = "memory://"
    source = placed
    pattern = Topic(prefix, pattern=rf"{prefix}\..+")
    if kind == "kafka":
        server = request.getfixturevalue("kafka")
        for name in names:
            await server.create_topic(name, 1)
        broker = kafka_apps.broker_of(server)
        source = Topic(placed, retry_topic=True)
    failures = [Retry(after=0), DeadLetter("no")]
    seen = []

    @subscriber(source, dead_letter=failed, group="shop")
    async def pay(message: Message) -> None:
        if failures:
            raise failures.pop()
        await app.publish(paid, "event", headers=message.headers)

    @subscriber(failed, dead_letter=None, group="rescue")
    async def send_back(letter: Message) -> None:
        await app.publish(parked, letter.body, headers=letter.headers)
        await app.publish(parked, b'"note"', headers=letter.headers)
        await app.publish(placed, "returned", headers=letter.headers)

    @subscriber(pattern, group="audit")
    async def audit(text: str) -> None:
        seen.append(text)

    app = App(pay, send_back, audit, name=prefix, broker=broker)
    async with TestApp(app) if kind == "testapp" else app.running():
        await app.publish(placed, "order")
        await eventually(lambda: {"event", "note", "order", "returned"} <= set(seen))
    assert sorted(seen) == ["event", "note", "order", "returned"]


@pytest.mark.parametrize(
    ("name", "is_read"), [("eu.orders.dead", False), ("orders.failed", True), ("player.dead", True)]
)
def test_the_headers_of_a_letter_under_another_name(name, is_read):
    headers = Headers({ORIGIN: "orders", "streamfw-letter-to": "orders.dead"})
    assert Topic("all", pattern=".+").route(name)(None, headers) is is_read


@pytest.mark.parametrize(
    ("letters", "name", "is_read"), [("orders.failed", "eu.orders.failed", False), ("failed", "orders.failed", True)]
)
def test_a_letter_with_a_name_of_its_own_is_skipped_in_a_mirror(letters, name, is_read):
    headers = Headers({ORIGIN: "orders.placed", "streamfw-letter-to": letters})
    assert Topic("all", pattern=".+").route(name)(None, headers) is is_read


@pytest.mark.parametrize(("end", "warnings"), [("parked", 1), ("placed", 0)])
def test_a_pattern_warns_once_about_what_may_be_a_moved_letter(end, warnings, caplog):
    prefix = new_name("p")
    headers = Headers({ORIGIN: f"{prefix}.placed", "streamfw-letter-to": "failed"})
    for _ in range(2):
        assert Topic("all", pattern=".+").route(f"{prefix}.{end}")(None, headers)
    assert caplog.text.count("To end the loop, publish only their bodies") == warnings


async def test_a_letter_that_went_back_unchanged_is_no_letter_when_it_is_forwarded():
    seen = []

    @subscriber("orders.placed", group="shop")
    async def pay(message: Message) -> None:
        if ORIGIN not in message.headers:
            raise DeadLetter("no")
        await app.publish("orders.paid", message.body, headers=message.headers)

    @subscriber("orders.placed.dead", group="rescue")
    async def send_back(letter: Message) -> None:
        await app.publish("orders.placed", letter.body, headers=letter.headers)

    @subscriber(Topic("all", pattern=r"orders\..+"), group="audit")
    async def audit(number: int) -> None:
        seen.append(number)

    app = App(pay, send_back, audit)
    async with TestApp(app) as test:
        await test.publish("orders.placed", 1)
        await test.settle()
    assert seen == [1, 1, 1]


@pytest.mark.parametrize(
    ("payload", "message_id", "is_read"),
    [
        (bytearray(b"1"), None, False),
        (memoryview(b"1"), None, False),
        (1, "first", False),
        (1, None, True),
        (2, "first", True),
    ],
)
async def test_a_letter_that_is_parked_with_its_bytes_or_its_id_stays_a_letter(payload, message_id, is_read):
    keys = []

    @subscriber("orders.placed", group="shop")
    async def pay(number: int) -> None:
        raise DeadLetter("no")

    @subscriber("orders.placed.dead", group="rescue")
    async def park(letter: Message) -> None:
        await app.publish("orders.parked", payload, key="parked", headers=letter.headers, message_id=message_id)

    @subscriber(Topic("all", pattern=r"orders\..+"), group="audit")
    async def audit(message: Message) -> None:
        keys.append(message.key)

    app = App(pay, park, audit)
    async with TestApp(app) as test:
        await test.publish("orders.placed", 1, message_id="first")
        await test.settle()
        test.assert_acked(park, times=1)
    assert ("parked" in keys) is is_read
