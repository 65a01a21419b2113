"""A row of the outbox keeps each option of its message, alone and beside any other."""

from itertools import combinations_with_replacement

import pytest

from streamfw import TOMBSTONE
from streamfw.message import Headers, Outgoing
from streamfw.outbox.outbox import restore_message, row_of

OPTIONS = [
    ("body", b""),
    ("body", TOMBSTONE),
    ("key", ""),
    ("key", "ada"),
    ("headers", Headers.of((("tenant", b"acme"), ("note", b"")))),
    ("delay", 5.0),
    ("priority", -1),
    ("kept", False),
    ("is_reply", True),
    ("allow_unroutable", True),
]


@pytest.mark.parametrize("stamped", [False, True])
def test_no_option_is_lost(stamped):
    for options in combinations_with_replacement(OPTIONS, 2):
        message = Outgoing(**{"name": "orders", "body": b"1", "message_id": "id", **dict(options)})
        sent = restore_message(row_of(message, "default", stamped=stamped))
        assert set(sent.headers.pairs) >= set(message.headers.pairs)
        for field in set(Outgoing.__struct_fields__) - {"headers"}:
            assert getattr(sent, field) == getattr(message, field), options
