"""Warns of mistakes that only a subscriber's messages show: missing keys, and the dead letters of other groups.

A *watch* is a function that the pump (the subscriber's loop) calls with each fetch's deliveries. It returns True to go
on. It returns False once it has warned, or knows that it will not, and is then not called again.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence, Set
from contextlib import suppress
from functools import partial
from typing import Final

from streamfw.broker import Delivery
from streamfw.engine.assembly.selection import SubscriberSelection
from streamfw.engine.runtime.pump_plan import FetchObserver
from streamfw.errors import ArgumentError
from streamfw.message import ORIGIN_GROUP
from streamfw.vocabulary.declaration import Declaration

logger = logging.getLogger("streamfw")
_MAX_KEYLESS_MESSAGES: Final = 10  # warn after this many first messages without a key
_NO_KEYS_WARNING: Final = (
    '%s has ordered_by="key", but its first %d messages came without a key, so they are unordered: let their publisher '
    "give one, as in publish(.., key=order.id). For the changes of a table, give that table a primary key"
)
_FOREIGN_LETTER_WARNING: Final = (
    "%s has got a dead letter of group %.200r: it gets those of all groups, and most brokers then remove them "
    "from `dlq list`. To act on one group's failures, give that group's subscriber on_dead_letter=. To collect all "
    "dead letters on purpose, give this subscriber a group= that does not read the originals"
)


def watches_of(
    declaration: Declaration, declared: Sequence[Declaration], selection: SubscriberSelection
) -> list[FetchObserver]:
    """Return the watches of a configured subscriber. `declared`: all subscribers of its app."""
    watches: list[FetchObserver] = []
    if declaration.ordered_by == "key" and declaration.schedule is None:
        watches.append(_KeyWatch(declaration.where))

    # The groups whose dead letters go to the queue or topic that this subscriber reads.
    source_groups = {
        selection.group_of(other)
        for other in declared
        if (other.broker, other.listed_at) == (declaration.broker, declaration.name)
    }
    reads_dead_letters = declaration.letters_of is None and (bool(source_groups) or declaration.name.endswith(".dead"))
    # It has a group of its own.
    collects_on_purpose = declaration.group is not None and declaration.group not in source_groups
    if reads_dead_letters and not collects_on_purpose:
        # The group whose letters are expected: the only one that sends letters here, or else this subscriber's own.
        own_groups = source_groups if len(source_groups) == 1 else {selection.group_of(declaration)}
        watches.append(partial(_watch_dead_letters, declaration.where, own_groups))
    return watches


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


def _watch_dead_letters(where: str, own_groups: Set[str], deliveries: Sequence[Delivery]) -> bool:
    """Warn of the first dead letter from another group than `own_groups`. Return whether to go on watching."""
    for delivery in deliveries:
        with suppress(ArgumentError):  # reported if the handler needs the headers
            group = delivery.headers.get(ORIGIN_GROUP)
            if group and group not in own_groups:
                logger.warning(_FOREIGN_LETTER_WARNING, where, group)
                return False
    return True
