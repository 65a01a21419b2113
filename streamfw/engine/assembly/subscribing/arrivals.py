"""Warns of mistakes that only a subscriber's messages show. Each watch ends as soon as it knows the answer."""

from __future__ import annotations

import logging
from collections.abc import Sequence, Set
from contextlib import suppress
from functools import partial
from typing import Final

from streamfw.broker import Delivery
from streamfw.engine.assembly.selection import Selection
from streamfw.engine.runtime.state.plan import Watch
from streamfw.errors import ArgumentError
from streamfw.message import ORIGIN_GROUP
from streamfw.vocabulary.declaration import Declaration

logger = logging.getLogger("streamfw")
_KEYLESS: Final = 10  # messages
_NO_KEYS: Final = (
    '%s has ordered_by="key", but its first %d messages came without a key, so they have no order: let their publisher '
    "give one, as in publish(.., key=order.id). For the changes of a table, give that table a primary key"
)
_FOREIGN_LETTER: Final = (
    "%s has got a dead letter of group %.200r: it gets the letters of all groups, and most brokers then remove them "
    "from `dlq list`. To act on one group's failures, give that group's subscriber on_dead_letter=. To collect all "
    "letters on purpose, give this subscriber a group= that does not read the originals"
)


def watches_of(d: Declaration, declared: Sequence[Declaration], selection: Selection) -> list[Watch]:
    """Return the watches of a configured subscriber. `declared`: all subscribers of its app."""
    watches: list[Watch] = []
    if d.ordered_by == "key" and d.schedule is None:
        watches.append(_KeyWatch(d.where))

    failing = {selection.group_of(other) for other in declared if (other.broker, other.listed_at) == (d.broker, d.name)}
    reads_letters = d.letters_of is None and (bool(failing) or d.name.endswith(".dead"))
    collects_on_purpose = d.group is not None and d.group not in failing
    if reads_letters and not collects_on_purpose:
        own = failing if len(failing) == 1 else {selection.group_of(d)}
        watches.append(partial(_watch_letters, d.where, own))
    return watches


class _KeyWatch:
    def __init__(self, where: str) -> None:
        self._where = where
        self._keyless = 0

    def __call__(self, deliveries: Sequence[Delivery]) -> bool:
        if any(delivery.key is not None for delivery in deliveries):
            return False
        self._keyless += sum(delivery.attempt == 1 for delivery in deliveries)
        if self._keyless < _KEYLESS:
            return True
        logger.warning(_NO_KEYS, self._where, self._keyless)
        return False


def _watch_letters(where: str, own_groups: Set[str], deliveries: Sequence[Delivery]) -> bool:
    for delivery in deliveries:
        with suppress(ArgumentError):  # reported if the handler needs the headers
            group = delivery.headers.get(ORIGIN_GROUP)
            if group and group not in own_groups:
                logger.warning(_FOREIGN_LETTER, where, group)
                return False
    return True
