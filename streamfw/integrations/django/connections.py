"""Looks after Django's database connections for handlers, as Django does for requests.

Async handlers share one connection, and each transactional worker keeps its own. ``CONN_MAX_AGE`` applies to neither.
"""

from __future__ import annotations

import select
import threading
from collections.abc import Generator
from contextlib import contextmanager, suppress
from functools import partial
from weakref import WeakSet

from django.db import Error, close_old_connections, connections, reset_queries
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.signals import connection_created
from django.db.transaction import TransactionManagementError

from streamfw.app import stuck
from streamfw.brokerkit.private.django import CONNECTIONS
from streamfw.contracts.slot import SLOT
from streamfw.engine.runtime.offload.around import wrap_calls

from .stuck_tasks import StuckTasks

_STUCK_TASKS = StuckTasks()
_THREAD = threading.local()


def look_after_connections() -> None:
    """Do it from now on, in this process."""
    if CONNECTIONS.warn():
        wrap_calls(_like_a_request)
        connection_created.connect(_on_connect)
    else:
        wrap_calls(_closing_old_connections)
    connection_created.connect(_STUCK_TASKS.note_connection)
    connection_created.connect(_close_with_thread)
    stuck.KINDS.add(_STUCK_TASKS)


class _OfThread(WeakSet[BaseDatabaseWrapper]):
    """Closes the connections of a thread when that ends. Their reference cycles would keep them open."""

    def __del__(self) -> None:
        for connection in self:
            if not connection.allow_thread_sharing:
                with suppress(Error):  # after a fork, Django refuses to close those of the parent's threads
                    connection.close()


def _close_with_thread(connection: BaseDatabaseWrapper, **_: object) -> None:
    if threading.current_thread() is not threading.main_thread():
        vars(_THREAD).setdefault("connections", _OfThread()).add(connection)


@contextmanager
def _closing_old_connections() -> Generator[None, None, None]:
    reset_queries()
    close_old_connections()
    try:
        yield
    finally:
        close_old_connections()


@contextmanager
def _like_a_request() -> Generator[None, None, None]:
    """Do what `reset_queries` and `close_old_connections` do, with one search for this thread's connections."""
    before = []  # those in a transaction: a test may share its connection with this thread
    for connection in connections.all(initialized_only=True):
        connection.queries_log.clear()
        connection.close_if_unusable_or_obsolete()
        if _has_heard_from_server(connection) and not connection.is_usable():
            connection.close()
        if connection.in_atomic_block:
            before.append(connection)
    try:
        yield
    finally:
        used = connections.all(initialized_only=True)
        left_open = [one for one in used if one.in_atomic_block and one not in before]
        for connection in left_open:
            connection.close()
            del connections[connection.alias]  # Django would never connect this object again
        for connection in used:
            if connection not in left_open:
                connection.close_if_unusable_or_obsolete()
    if left_open:
        raise TransactionManagementError(
            f"the handler has left a transaction of database {left_open[0].alias!r} open, so its writes were rolled "
            "back: enter atomic() by a `with` statement"
        )


def _has_heard_from_server(connection: BaseDatabaseWrapper) -> bool:
    """Return whether an idle connection has input, as when a server ends it. That needs no round trip."""
    driver = connection.connection
    if not hasattr(driver, "fileno") or not hasattr(select, "poll"):
        return False
    if getattr(driver, "closed", False):
        return True
    poll = select.poll()
    poll.register(driver.fileno(), select.POLLIN)
    return bool(poll.poll(0))


def _on_connect(connection: BaseDatabaseWrapper, **_: object) -> None:
    vars(connection)["close_if_health_check_failed"] = partial(_close_if_lost, connection)


def _serves_async_handler() -> bool:
    slot = SLOT.get(None)
    return slot is not None and not slot.in_thread


def _close_if_lost(connection: BaseDatabaseWrapper) -> None:
    """Django calls this before each query. All async handlers share one connection in asgiref's thread, so no moment
    lies between two of their calls. The connection is examined after an error instead."""
    in_doubt = connection.errors_occurred and connection.connection is not None and not connection.in_atomic_block
    if in_doubt and _serves_async_handler():
        if connection.is_usable():
            connection.errors_occurred = False
        else:
            connection.close()
    type(connection).close_if_health_check_failed(connection)
