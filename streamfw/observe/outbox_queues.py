"""Explains the queues in which an outbox keeps messages, for the command line and the dashboard.

A broker has a *common* queue, ``outbox.NAME``. A *target's* queue adds ``.to-DIGEST``. A *held* queue adds a further
digest, and has messages that the broker refuses.

Such a queue may have no group, and then looks like a misspelt name. But the queue holds committed messages, which must
not be discarded. `streamfw.outbox.routing` names these queues.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from streamfw.message import Message

NAME_HEADER: Final = "streamfw-outbox-name"
RELAY_GROUP: Final = "relay"
"""The usual group of these queues."""
_OUTBOX_QUEUE_NAME: Final = re.compile(r"outbox\..+?(\.to-[0-9a-f]{12}(?P<held>\.[0-9a-f]{12}(\.left)?)?)?", re.DOTALL)


class OutboxWait(NamedTuple):
    """Why messages wait. `title` has no full stop, `advice` is whole sentences, and `state` is a word for the queue."""

    title: str
    advice: str
    state: str


def outbox_wait(name: str, refused_name: str = "") -> OutboxWait | None:
    """Return why messages wait in the common queue of a broker, in a target's queue or in a held queue. None for any
    other name. `refused_name`: the name of the messages in a held queue."""
    match = _OUTBOX_QUEUE_NAME.fullmatch(name)
    if match is None or name.endswith(".dead"):
        return None
    if match["held"]:
        advice = "They are sent when the broker accepts them. The relay's log names the reason and a remedy."
        messages = f"messages to {refused_name!r}" if refused_name else "messages"
        return OutboxWait(f"The broker refuses the outbox {messages} in {name}", advice, "refused")
    advice = "They are sent when an app with a relay for their broker runs."
    return OutboxWait(f"The outbox messages in {name} wait for a relay", advice, "no relay")


def destination_of(row: Message) -> str:
    """Return the name that the message in an outbox's row was published to. Empty for a malformed row."""
    return (row.headers.raw(NAME_HEADER) or b"").decode(errors="replace")
