"""Finds the messages that a closed channel has certainly refused. Others that were under way may be stored."""

from __future__ import annotations

import re
from typing import Final

from streamfw.errors import Rejected
from streamfw.message import Outgoing
from streamfw_rabbit.errors import AccessRefused, Closed, is_fatal

# RabbitMQ names the vhost behind the exchange, and LavinMQ does not.
_REFUSED: Final = re.compile(r"to (?:topic '(?P<key>.*)' in )?exchange '(?P<exchange>[^']*)'", re.DOTALL)


def is_refused(closed: Closed, exchange: str, key: str) -> bool:
    """Return whether the user may not write to this exchange with this routing key. An expired token does not count."""
    found = _REFUSED.search(closed.text) if closed.code == 403 and is_fatal(closed) else None
    if found is None or found["exchange"] not in (exchange, exchange or "amq.default"):
        return False
    return found["key"] in (None, key)


def refused(message: Outgoing, text: str) -> Rejected:
    """Return the error for a missing right. Its cause tells callers that the message itself is not at fault."""
    error = Rejected(text, name=message.name, message_id=message.message_id)
    error.__cause__ = AccessRefused(text)
    return error
