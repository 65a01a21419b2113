"""A field of another publisher that Python cannot represent costs the message nothing else."""

import struct

from streamfw import App, Message, Retry, subscriber
from streamfw_rabbit import RabbitBroker
from streamfw_rabbit.amqp.field_tables import decode_table, encode_table
from streamfw_rabbit.amqp.properties import decode
from streamfw_rabbit.amqp.receipts import Receipts, Returned
from streamfw_rabbit.amqp.values import Properties
from tests.brokers.rabbit.rabbit_kit import rig
from tests.helpers import eventually

MICROSECONDS = 1_700_000_000_123_456


def time(value):
    return b"T" + struct.pack(">q", value)


def within(letter, data):
    return letter + struct.pack(">I", len(data)) + data


def nested(depth):
    value = b"V"
    for _ in range(depth):
        value = within(b"A", value)
    return value


# An entry of the header table, and the header that a handler sees.
ENTRIES = {
    "microseconds": (b"\1t" + time(MICROSECONDS), "t", str(MICROSECONDS)),
    "before 1970": (b"\1t" + time(-86400), "t", "1969-12-31T00:00:00+00:00"),
    "year 1 in milliseconds": (b"\1t" + time(-62135769600000), "t", "-62135769600000"),
    "in a list": (b"\1t" + within(b"A", time(2**63 - 1)), "t", f"[{2**63 - 1}]"),
    "name": (b"\2t\xffS\0\0\0\1x", r"t\xff", "x"),
    "inner name": (b"\1t" + within(b"F", b"\1\xffb\1"), "t", r'{"\\xff":1}'),
    "decimal": (b"\1tD\2\xff\xff\xff\xff", "t", "42949672.95"),
    "inner decimal": (b"\1t" + within(b"A", within(b"F", b"\1dD\0\x80\0\0\0")), "t", '[{"d":"2147483648"'),
    "deep": (b"\1t" + nested(2000), "t", "[" * 30),
}


async def test_id_key_and_headers_reach_each_attempt_and_the_dead_letter(rabbit):
    seen = []

    @subscriber("orders", attempts=2)
    async def handle(body: bytes, message: Message):
        seen.append(message)
        return Retry(after=1)

    common = encode_table({"tenant": "acme", "x-streamfw-key": "k"})
    sent = {what: Properties(raw_headers=entry + common) for what, (entry, *_) in ENTRIES.items()}
    sent |= {
        "early": Properties(raw_headers=common, timestamp=-5),
        "late": Properties(raw_headers=common, timestamp=MICROSECONDS),
        "text": Properties(raw_headers=common, correlation_id="bad-id", app_id="bad-id"),
    }
    app = App(handle, name="default", broker=RabbitBroker(rabbit.url))
    async with rig(rabbit) as r, app.running():
        writer, receipts = await r.channel(confirms=True), Receipts(len(sent))
        for place, (what, properties) in enumerate(sent.items()):
            properties.message_id = what
            writer.publish("orders", "", properties, b"x", receipts, place)
        r.connection._write_buffer[:] = [b"".join(r.connection._write_buffer).replace(b"bad-id", b"ba\xff-id")]
        assert not any(await receipts.wait())
        await eventually(lambda: len(seen) == 2 * len(sent))
    async with app.broker().connect() as connection:
        letters = await (await connection.dead_letters("orders.dead")).list()
    assert sorted(one.message_id for one in (*seen, *letters)) == sorted([*sent] * 3)
    for one in (*seen, *letters):
        assert (one.key, one.headers["tenant"]) == ("k", "acme")
        if one.message_id in ENTRIES:
            _, name, text = ENTRIES[one.message_id]
            assert one.headers[name].startswith(text)
    by_id = {one.message_id: one for one in seen}
    assert (by_id["early"].timestamp, int(by_id["late"].timestamp)) == (-5, MICROSECONDS // 10**6)
    assert by_id["text"].headers["correlation-id"] == r"ba\xff-id"


async def test_a_copy_that_no_queue_takes_is_reported(rabbit):
    async with rig(rabbit) as r:
        channel, receipts = await r.channel(confirms=True), Receipts(1)
        channel.publish("", "nowhere", Properties(raw_headers=ENTRIES["microseconds"][0]), b"x", receipts)
        assert await receipts.wait() == [Returned(312, "NO_ROUTE")]


def test_a_copy_has_the_same_times():
    for value in (MICROSECONDS, -1, -(2**63)):
        assert encode_table(decode_table(b"\1t" + time(value))) == b"\1t" + time(value)


def test_long_ids_that_are_no_text_stay_distinct_and_fit():
    ids = {decode(b"\0\x80\xff" + b"\xfe" * 254 + end).message_id for end in (b"a", b"b")}
    assert [len(one) for one in ids] == [255, 255]
