"""Reports the writes of Django's connections to `escapes`."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from django.conf import settings
from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.signals import connection_created

from streamfw.brokerkit.private.django import OUTSIDE_WRITES, TEST_CASES, is_of_test_case
from streamfw.unit_of_work import current_unit, surrounding_unit
from streamfw.util.user_code import user_place

from .current import is_part_of
from .escapes import OpenTransaction, Warnings, django_remedy, is_write, warn_in_handler, warn_once

_NOT_APART = (
    "Django's connection stays in the handler's atomic() inside outside_transaction(), so this write is undone if the "
    "handler fails: write through a second alias of the database"
)


def watch_connections() -> None:
    """Watch the connections of this thread, and all later ones."""
    if not OUTSIDE_WRITES.warn():
        return
    connection_created.connect(_on_connect)
    if settings.configured and not TEST_CASES.problem:  # before 4.1, Django also lacks `initialized_only`
        for connection in connections.all(initialized_only=True):
            _on_connect(connection)


class _Atomic(OpenTransaction[BaseDatabaseWrapper]):
    """Django has no object for a transaction, but it begins a new list of `hooks` after each commit or rollback."""

    using = "current_transaction()"
    hooks: object

    def has_open_writes(self, connection: BaseDatabaseWrapper) -> bool:
        return connection.run_on_commit is self.hooks and not all(map(is_of_test_case, connection.atomic_blocks))


def _on_connect(connection: BaseDatabaseWrapper, **_: object) -> None:
    if Warnings.are_on and _warn_if_outside not in connection.execute_wrappers:
        connection.execute_wrappers.insert(0, _warn_if_outside)  # `execute_wrapper` removes the last one


def _warn_if_outside(
    execute: Callable[..., object], sql: object, values: object, many: bool, context: Mapping[str, BaseDatabaseWrapper]
) -> object:
    if Warnings.are_on and isinstance(sql, str) and is_write(sql):
        _note_write(context["connection"], sql)
    return execute(sql, values, many, context)


def _note_write(connection: BaseDatabaseWrapper, sql: str) -> None:
    """Django runs the queries of async code in a thread of its own, whose connection is in no handler's transaction."""
    if (unit := current_unit()) is not None:
        is_of_test = unit._cheap_savepoints and unit.connection is not None  # the test may have begun an `atomic()`
        if not is_of_test and not is_part_of(unit, connection):
            warn_in_handler("a write with Django's ORM", django_remedy(unit, connection), sql)
    elif (left := surrounding_unit()) is not None and is_part_of(left, connection):
        warn_once(user_place() or "a handler", _NOT_APART)
    elif not TEST_CASES.problem and connection.atomic_blocks:
        atomic = _Atomic(connection)
        atomic.hooks = connection.run_on_commit
        atomic.enter()
