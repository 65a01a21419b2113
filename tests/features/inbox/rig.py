"""A store of marks that records its calls, for the parts of the inbox and the outbox."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from streamfw.broker import Subscription
from streamfw.component import UsingSubscriber
from streamfw.memory import MemoryBroker
from streamfw.memory.marks import MemoryMarks
from streamfw.message import SEND_HEADER, STAMP_HEADER, MessageBatch
from streamfw.message.delivery import Delivery
from streamfw.outcome import Retry
from tests.virtual_time import now


def spied(target, *methods):
    """Replace methods by mocks that call them, until a test sets a `side_effect`."""
    for name in methods:
        setattr(target, name, AsyncMock(wraps=getattr(target, name)))
    return target


def new_marks():
    marks = MemoryMarks(SimpleNamespace(clock=now, marks={}))
    return spied(marks, "add", "known", "claim", "finish", "release", "renew", "expire")


def message(message_id, **fields):
    return Delivery(**{"name": "orders", "body": b"1", "message_id": message_id, **fields})


def sent(text, headers=(), **fields):
    """Return a stamped message. "a2" is the send "2" of the publish "a". "-" has no stamp."""
    headers = {} if text == "-" else {STAMP_HEADER: text[0], SEND_HEADER: text[1:], **dict(headers)}
    return message(text[0], body=text, raw_headers=headers, **fields)


def given(messages):
    return messages[0] if len(messages) == 1 else MessageBatch(messages, [None] * len(messages))


def using(*middleware, subscription=None, **fields):
    subscription = subscription or Subscription("orders", "billing")
    usual = {"where": "bill", "broker": "default", "app": "shop", "capabilities": MemoryBroker().capabilities}
    return UsingSubscriber(subscription=subscription, middleware=middleware, **usual | fields)


async def deferral(call):
    """Return the pause of a call that is deferred without counting an attempt."""
    with pytest.raises(Retry) as raised:
        await call
    assert not raised.value.counted
    return round(raised.value.after, 3)
