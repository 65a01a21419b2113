"""Lets the transactions of handlers take SQLite's write lock when they begin.

SQLite does not wait for that lock in a transaction that has read, and the broker writes to the same file all the time.
"""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper

from streamfw.brokerkit.private.django import WRITE_LOCKS, in_test_case, under_django_tests
from streamfw.config.brokers import is_django
from streamfw.contracts.worker_state import CURRENT_WORKER
from streamfw.util import handler_process

from .configured_brokers import configured_brokers
from .urls import BROKER_ALIASES, alias_of


def lock_at_begin(connection: BaseDatabaseWrapper, **_: object) -> None:
    """Make a handler's new connection to a broker's SQLite file use ``BEGIN IMMEDIATE``.

    Receives ``connection_created``. The option ``transaction_mode`` overrides this, and views stay as they are.
    """
    if connection.vendor != "sqlite" or not WRITE_LOCKS.warn():
        return
    if connection.transaction_mode is not None or _would_wait_for_test(connection):
        return
    if handler_process.IN_CHILD and not BROKER_ALIASES:  # a child builds no app
        BROKER_ALIASES.update(alias_of(broker.url) for broker in configured_brokers() if is_django(broker.url))
    is_on_loan = connection.allow_thread_sharing  # shared with a transactional handler
    if connection.alias in BROKER_ALIASES and (
        handler_process.IN_CHILD or is_on_loan or CURRENT_WORKER.get(None) is not None
    ):
        connection.transaction_mode = "IMMEDIATE"


@contextmanager
def locking_in_test_thread() -> Generator[None, None, None]:
    """Do what `lock_at_begin` does for a handler that borrows the existing connections of a blocking test."""
    of_brokers = [connections[alias] for alias in connections if alias in BROKER_ALIASES]
    on_sqlite = [connection for connection in of_brokers if connection.vendor == "sqlite" and WRITE_LOCKS.warn()]
    deferred = [
        connection for connection in on_sqlite if not connection.settings_dict["OPTIONS"].get("transaction_mode")
    ]
    old_modes = [(connection, getattr(connection, "transaction_mode", None)) for connection in deferred]
    for connection in deferred:
        if not _would_wait_for_test(connection):
            connection.transaction_mode = "IMMEDIATE"
    try:
        yield
    finally:
        for connection, mode in old_modes:
            connection.transaction_mode = mode


def _would_wait_for_test(connection: BaseDatabaseWrapper) -> bool:
    """Return whether a handler might wait for the write lock in vain, because of a test.

    A ``TestCase`` keeps the lock to its end, and in an in-memory database no connection can wait for a lock. In other
    tests a live broker writes as it does in production.
    """
    return under_django_tests() and (bool(connection.is_in_memory_db()) or in_test_case())
