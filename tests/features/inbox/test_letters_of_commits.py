"""A letter finds the mark of its own message, and of no other, if the broker has made the id."""

import pytest

from streamfw.engine.assembly.calls.wrappers import dead_letter_of
from streamfw.inbox.committed import unless_marked
from streamfw.message import ORIGIN_OFFSET, ORIGIN_PARTITION
from streamfw.message.delivery import Delivery
from streamfw.outcome import DeadLetter
from streamfw_kafka import Topic
from tests.virtual_time import in_virtual_time

from .rig import message
from .test_inbox_calls import Process


class Record(Delivery):
    offset: int = 0

    def id_is_position(self):
        return self.message_id == f"{self.name}-0-{self.offset}"

    def origin_headers(self):
        return {ORIGIN_PARTITION: "0", ORIGIN_OFFSET: str(self.offset)}


def record(offset, body=b"1"):
    return Record(name="orders", body=body, message_id=f"orders-0-{offset}", offset=offset, timestamp=5.0)


def timed(timestamp):
    return message("a", timed_id=True, timestamp=timestamp)


PATTERN = {"reads": Topic("orders", pattern=".*")}


@pytest.mark.parametrize(
    ("options", "committed", "dead", "is_refunded"),
    [
        ({}, record(7), record(7), False),
        (PATTERN, record(7), record(7), False),
        ({}, record(7), record(7, b"of a recreated topic"), True),
        ({"key": lambda record: str(record.offset)}, record(0), record(7), True),
        ({}, timed(1.5), timed(1.5), False),
        ({}, timed(1.5), timed(2.5), True),
        (PATTERN, message("a"), message("a"), False),
        (PATTERN, message("a"), message("a", name="returns"), True),
    ],
)
@in_virtual_time
async def test_the_letter_of_a_message(options, committed, dead, is_refunded):
    sent = dead_letter_of(dead, DeadLetter("late"), "on-dead-letter.billing.orders", "billing")
    letter = Record(name=sent.name, body=sent.body, message_id=sent.message_id, raw_headers=sent.headers)
    async with Process("transactional", **options) as process:
        await process.call(committed)
        process.handled = ""
        check = unless_marked(process.inbox._mode_for(process.subscriber), process.subscriber.subscription)
        await check(letter, process.handler)
    assert bool(process.handled) == is_refunded
