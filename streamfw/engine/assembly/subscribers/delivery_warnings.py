"""Warns of a likely mistake that only a subscriber's messages show: missing keys.

A *watch* is a function that the pump (the subscriber's loop) calls with each fetch's deliveries. It returns True to go
on. It returns False once it has warned, or knows that it will not, and is then not called again.
"""

import logging
from collections.abc import Sequence
from typing import Final

from streamfw.broker import Delivery
from streamfw.engine.runtime.pump_plan import FetchObserver
from streamfw.vocabulary.declaration import Declaration

logger = logging.getLogger("streamfw")
_MAX_KEYLESS_MESSAGES: Final = 10  # warn after this many first messages without a key
_NO_KEYS_WARNING: Final = (
    '%s has ordered_by="key", but its first %d messages came without a key, so they are unordered: let their publisher '
    "give one, as in publish(.., key=order.id). For the changes of a table, give that table a primary key"
)


def watches_of(declaration: Declaration) -> list[FetchObserver]:
    """Return the watches of a configured subscriber."""
    if declaration.ordered_by == "key" and declaration.schedule is None:
        return [_KeyWatch(declaration.where)]
    return []


class _KeyWatch:
    """Warns if the first messages of a subscriber with ``ordered_by="key"`` all come without a key."""

    def __init__(self, where: str) -> None:
        self._where = where
        self._keyless_count = 0

    def __call__(self, deliveries: Sequence[Delivery]) -> bool:
        if any(delivery.key is not None for delivery in deliveries):
            return False
        self._keyless_count += sum(delivery.attempt == 1 for delivery in deliveries)  # a retry is no new message
        if self._keyless_count < _MAX_KEYLESS_MESSAGES:
            return True
        logger.warning(_NO_KEYS_WARNING, self._where, self._keyless_count)
        return False
