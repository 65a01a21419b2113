"""The marks of each kind of message. They are stored, so their recipes must never change."""

from hashlib import blake2b
from types import SimpleNamespace

import pytest

from streamfw.broker import Subscription
from streamfw.inbox.committed import _OriginalMessage
from streamfw.inbox.mark_ids import MarkScope
from streamfw.inbox.message_names import name_finder
from streamfw.message import ORIGIN, ORIGIN_OFFSET, ORIGIN_PARTITION, Headers, Message
from streamfw.message.delivery import Delivery
from streamfw_kafka import Topic
from streamfw_rabbit import RabbitQueue, Stream


def tag(*parts, body=b""):
    return int.from_bytes(blake2b(ascii(parts).encode() + body, digest_size=8).digest(), signed=True)


class InLog(Delivery):
    def id_is_position(self):
        return True


def made(kind, message_id, body=b"1", **fields):
    return kind(name="paid", body=body, key="k", message_id=message_id, timestamp=2, **fields)


PLAIN = tag("shop", "default")
NAMED = tag(PLAIN, "paid")
CONTENT = tag(PLAIN, "k", body=b"1")
TIMED = PLAIN ^ 4_000_001
BY_NAME = (NAMED, PLAIN, PLAIN, None, 0)
LETTER = made(Delivery, "paid-0-5", raw_headers={ORIGIN: "paid", ORIGIN_PARTITION: "0", ORIGIN_OFFSET: "5"})


def facts(mark):
    return mark.tag, mark.content, mark.copy_of, mark.former, mark.published


@pytest.mark.parametrize(
    ("message", "names", "expected"),
    [
        (made(Delivery, "a"), [], (PLAIN, None, None, None, 0)),
        (made(Delivery, "a"), ["paid"], BY_NAME),
        (made(Message, "a"), ["paid"], BY_NAME),
        (made(Delivery, "a-5", timed_id=True), [], (TIMED, PLAIN, PLAIN, None, 0)),
        (made(Delivery, "a-5", timed_id=True), ["paid"], (TIMED, NAMED, PLAIN, None, 0)),
        (made(InLog, "a-5"), [], (tag(CONTENT, 2.0), CONTENT, None, None, 2)),
        (made(InLog, "a-5"), ["paid"], (tag(CONTENT, 2.0), CONTENT, None, None, 2)),
        (made(InLog, "a-5", body={}), [], (PLAIN, None, None, None, 0)),
        (made(Message, "a-5"), [], (PLAIN, None, CONTENT, None, 0)),
        (made(Delivery, "paid-0-5"), ["paid"], (NAMED, PLAIN, PLAIN, CONTENT, 0)),
        *[(made(Delivery, one), ["paid"], BY_NAME) for one in ("-0-5", "paid-5", "sold-0-5")],
        (LETTER, [], (CONTENT, CONTENT, None, None, 2)),
        (LETTER, ["paid"], (CONTENT, CONTENT, None, None, 2)),
        (LETTER, ["dead"], (tag(CONTENT, "dead"), CONTENT, CONTENT, None, 2)),
    ],
)
def test_the_mark_of_a_message(message, names, expected):
    scope = MarkScope("shop", "default", 60)
    mark = scope.mark_id(message.message_id, message, *names)
    assert (mark.message_id, mark.keep, facts(mark)) == (message.message_id, 60, expected)
    assert facts(scope.mark_id("key-1", message)) == (PLAIN, None, None, None, 0)
    assert facts(scope.mark_id("key-1", message, "paid")) == BY_NAME


class Matching:
    """The source object of a third party."""

    name = "all"
    pattern = "a.*"

    def route(self, name):
        return None


def original_with(name, origin, exchange="", routing_key="", route_before_detour=None, **fields):
    route = {"exchange": exchange, "routing_key": routing_key, "route_before_detour": route_before_detour}
    return _OriginalMessage(name=name, body=b"", raw_headers=Headers({ORIGIN: origin}), **route, **fields)


@pytest.mark.parametrize("is_letter", [False, True])
@pytest.mark.parametrize(
    ("source", "name", "route", "expected"),
    [
        (Topic("all"), "all", {}, None),
        (Topic("all"), "paid", {}, "paid"),
        (Topic("all", pattern="a.*"), "all", {}, "all"),
        (Matching(), "all", {}, "all"),
        (RabbitQueue("all"), "all", {}, "all"),
        (RabbitQueue("all", exchange="e", bind="k"), "all", {}, "all"),
        (RabbitQueue("all"), "all", {"exchange": "e", "routing_key": "k"}, "e\0k"),
        (RabbitQueue("all"), "all", {"route_before_detour": ("e", "k")}, "e\0k"),
        (Stream("all"), "all", {}, "all"),
        (Stream("all"), "all", {"message_id": "all-17"}, None),
    ],
)
def test_the_name_of_a_message_and_of_its_dead_letter(source, name, route, expected, is_letter):
    route = {"message_id": "a", **route}
    subscription = Subscription("all", "billing", source=source)
    message = original_with(name, "elsewhere", **route)
    if is_letter:
        subscription = SimpleNamespace(letters_of=subscription)
        message = original_with("all.dead", name, **route)
    assert name_finder(subscription)(message) == expected
