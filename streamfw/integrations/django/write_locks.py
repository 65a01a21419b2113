"""Lets the transactions of handlers take SQLite's write lock at their begin.

SQLite does not wait for that lock in a transaction that has read, and the broker writes to the same file all the time.
"""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper

from streamfw.brokerkit.private.django import WRITE_LOCKS, in_test_case, under_django_tests
from streamfw.config.brokers import is_django
from streamfw.contracts.slot import SLOT
from streamfw.util import handler_process

from .configured import configured_brokers
from .urls import USED, alias_of


def lock_at_begin(connection: BaseDatabaseWrapper, **_: object) -> None:
    """Receives ``connection_created``. The option ``transaction_mode`` overrides this, and views stay as they are."""
    if connection.vendor != "sqlite" or not WRITE_LOCKS.warn():
        return
    if connection.transaction_mode is not None or _would_wait_for_test(connection):
        return
    if handler_process.IN_CHILD and not USED:  # a child builds no app
        USED.update(alias_of(one.url) for one in configured_brokers() if is_django(one.url))
    is_on_loan = connection.allow_thread_sharing  # for a transactional handler
    if connection.alias in USED and (handler_process.IN_CHILD or is_on_loan or SLOT.get(None) is not None):
        connection.transaction_mode = "IMMEDIATE"


@contextmanager
def locking_in_test_thread() -> Generator[None, None, None]:
    """Do the same for a handler that borrows the connections of a blocking test, which were made before."""
    named = [connections[alias] for alias in connections if alias in USED]
    used = [one for one in named if one.vendor == "sqlite" and WRITE_LOCKS.warn()]
    deferring = [one for one in used if not one.settings_dict["OPTIONS"].get("transaction_mode")]
    before = [(one, getattr(one, "transaction_mode", None)) for one in deferring]
    for connection in deferring:
        if not _would_wait_for_test(connection):
            connection.transaction_mode = "IMMEDIATE"
    try:
        yield
    finally:
        for connection, mode in before:
            connection.transaction_mode = mode


def _would_wait_for_test(connection: BaseDatabaseWrapper) -> bool:
    """Return whether the lock may never come. A ``TestCase`` keeps the lock to its end, and in a database in memory
    nobody can wait for a lock. In other tests a live broker writes as it does in production."""
    return under_django_tests() and (bool(connection.is_in_memory_db()) or in_test_case())
