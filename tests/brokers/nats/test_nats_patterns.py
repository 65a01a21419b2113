"""What a wildcard reads beside a group that fails."""

import pytest

from streamfw import Backoff, Message, subscriber
from streamfw.message import ORIGIN
from streamfw.testing import TestApp
from streamfw_nats import NatsConsumer
from tests.helpers import eventually

from .kit import app_of, existing

LETTER, LAST = "orders.paid.dead", "orders.battery.dead"  # the second only looks like a dead letter
ORDER, ITS_LETTER, LAST_ORDER = (b"1", False), (b"1", True), (b"2", False)
READ = [("orders.>", [ORDER, LAST_ORDER]), ("orders.*.dead", [ITS_LETTER, LAST_ORDER])]


def reader_and_failing_group(pattern, seen, name="orders.paid", **options):
    @subscriber(NatsConsumer(pattern, stream="SHOP", durable="billing"))
    async def read(message: Message) -> None:
        seen.append((message.body, ORIGIN in message.headers))

    @subscriber(name, attempts=3, backoff=Backoff(first=0.01), **options)
    async def fail(order: int) -> None:
        raise ValueError(order)

    return read, fail


@pytest.mark.sampled
@pytest.mark.parametrize("retention", ["limits", "interest"])
@pytest.mark.parametrize(("pattern", "expected"), READ)
async def test_only_a_pattern_that_asks_gets_dead_letters(own_nats, pattern, expected, retention):
    def letters():
        return own_nats.api("STREAM.INFO.SHOP", {"subjects_filter": LETTER})["state"].get("subjects")

    existing(own_nats, {"subjects": ["orders.*", "orders.*.dead"], "retention": retention}, filter_subject=pattern)
    seen = []
    async with app_of(own_nats, *reader_and_failing_group(pattern, seen)).running() as app:
        await app.publish("orders.paid", 1)
        await eventually(letters)
        await app.publish(LAST, 2)
        await eventually(lambda: LAST_ORDER in seen)
        await eventually(lambda: not own_nats.api("CONSUMER.INFO.SHOP.billing")["num_ack_pending"])
    assert seen == expected
    assert letters() == {LETTER: 1}


@pytest.mark.parametrize(("pattern", "expected"), READ)
async def test_a_test_app_reads_the_same(pattern, expected):
    seen = []
    handlers = reader_and_failing_group(pattern, seen)
    async with TestApp(app_of("nats://127.0.0.1:1", *handlers), raise_errors=False) as app:
        await app.publish("orders.paid", 1)
        await app.advance(10)
        await app.publish(LAST, 2)
    assert seen == expected


async def test_a_wildcard_skips_dead_letters_of_any_name(own_nats):
    existing(own_nats, {"subjects": ["orders.paid", "orders.failed", LAST]}, filter_subject="orders.>")
    seen = []
    handlers = reader_and_failing_group("orders.>", seen, dead_letter="orders.failed")
    async with app_of(own_nats, *handlers).running() as app:
        await app.publish("orders.paid", 1)
        await eventually(lambda: own_nats.api("STREAM.INFO.SHOP")["state"]["last_seq"] == 2)
        await app.publish(LAST, 2)
        await eventually(lambda: LAST_ORDER in seen)
    assert seen == [ORDER, LAST_ORDER]


async def test_a_work_queue_does_not_drop_a_dead_letter_unseen(own_nats):
    existing(own_nats, {"subjects": ["orders.dead"], "retention": "workqueue"})
    seen = []
    async with app_of(own_nats, *reader_and_failing_group("orders.*", seen, "orders")).running() as app:
        await app.publish("orders", 1)
        await eventually(lambda: seen == [ITS_LETTER])


async def test_a_message_has_its_subject_as_its_name_in_a_test_app():
    names = []

    @subscriber(NatsConsumer("orders.*", stream="SHOP", durable="billing"), attempts=2)
    async def bill(message: Message) -> None:
        names.append(message.name)
        raise ValueError

    @subscriber("billing.dead", group="archive")
    async def collect(message: Message) -> None:
        names.append(message.name)

    async with TestApp(app_of("nats://127.0.0.1:1", bill, collect), raise_errors=False) as app:
        await app.publish("orders.new", 1)
        await app.advance(60)
    assert names == ["orders.new", "orders.new", "billing.dead"]
