"""Finds the transaction of Django by which a blocking caller keeps SQLite's write lock from its own broker."""

from __future__ import annotations

import sys
from contextlib import suppress

from streamfw.broker import Broker
from streamfw.brokerkit.private.django import CALLERS
from streamfw.brokerkit.store.caller_unit import CallerUnit
from streamfw.contracts.store.transactions import CallerTransactions
from streamfw.errors import Unsupported


def sqlite_transactions() -> list[object]:
    """Return this thread's connections of Django that are in a sound ``atomic()`` on SQLite."""
    if "django.db" not in sys.modules or not sys.modules["django.conf"].settings.configured:
        return []
    if CALLERS.problem:  # the build has warned
        return []
    connections = sys.modules["django.db"].connections.all(initialized_only=True)
    return [one for one in connections if one.vendor == "sqlite" and one.in_atomic_block and not one.needs_rollback]


def locking_connection(broker: Broker) -> object:
    """Return the one of these connections that has locked the broker's file, or None. Any other connection would wait
    for that lock in vain."""
    for connection in sqlite_transactions():
        with suppress(Unsupported):  # it is another kind of broker
            unit = CallerTransactions.of(broker).caller_transaction(connection)
            if isinstance(unit, CallerUnit) and unit.blocks_others():
                return connection
    return None
