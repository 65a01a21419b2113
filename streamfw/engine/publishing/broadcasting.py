"""The rules for publishing to a broadcast, on any broker."""

from __future__ import annotations

import logging

from streamfw.errors import Rejected
from streamfw.message import Outgoing
from streamfw.vocabulary.publish_options import PublishOptions

logger = logging.getLogger("streamfw")


def refusal(name: str, what: str, message_id: str = "") -> Rejected:
    """Return the error for something that only a queue can do."""
    why = f"a broadcast goes at once to every process that listens, so it has no {what}: use a plain name"
    return Rejected(why, name=name, message_id=message_id)


class PublishedBroadcasts:
    """Prepares an app's broadcasts for one broker. `any`: there has been one.

    `namesakes`: plain names that the app reads only as broadcasts, so that a publish to them is probably a mistake.
    """

    def __init__(self) -> None:
        self.any = False
        self.namesakes: set[str] = set()

    def mark(self, message: Outgoing, options: PublishOptions) -> Outgoing:
        """Let the broker discard a message that nobody listens to. Raises `Rejected` for an option of queues."""
        for option in ("delay", "expires", "priority"):
            if options.get(option):
                raise refusal(message.name, f"{option}=", message.message_id)
        message.kept = False
        message.allow_unroutable = True
        message.is_reply = False  # see the outbox's `row_of`
        self.any = True
        return message

    def warn_of_namesake(self, name: str) -> None:
        """Warn once. It is no error, because another service may read the plain name."""
        self.namesakes.discard(name)
        text = "a message to the plain name %r does not reach this app's listeners: for them, publish to Broadcast(%r)"
        logger.warning(text, name, name)
