"""Finds the transaction of Django in which the calling thread holds the write lock of a broker's SQLite file.

The broker's own connection would wait for that lock in vain, so `SyncApp` explains the error, and `SyncJobs` uses the
caller's connection instead.
"""

from __future__ import annotations

import sys
from contextlib import suppress

from streamfw.broker import Broker
from streamfw.brokerkit.private.django import CALLERS
from streamfw.brokerkit.store.caller_unit import CallerUnit
from streamfw.contracts.store.transactions import CallerTransactions
from streamfw.errors import Unsupported


def sqlite_transactions() -> list[object]:
    """Return this thread's connections of Django that are in an ``atomic()`` on SQLite that needs no rollback."""
    if "django.db" not in sys.modules or not sys.modules["django.conf"].settings.configured:
        return []
    if CALLERS.problem:  # the build has warned
        return []
    connections = sys.modules["django.db"].connections.all(initialized_only=True)
    return [
        connection
        for connection in connections
        if connection.vendor == "sqlite" and connection.in_atomic_block and not connection.needs_rollback
    ]


def locking_connection(broker: Broker) -> object:
    """Return this thread's connection of Django that has locked the broker's file, or None."""
    for connection in sqlite_transactions():
        with suppress(Unsupported):  # it is another kind of broker
            unit = CallerTransactions.of(broker).caller_transaction(connection)
            if isinstance(unit, CallerUnit) and unit.blocks_others():
                return connection
    return None
