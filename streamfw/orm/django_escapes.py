"""Detects writes with Django's ORM that a handler's rollback would not undo, so that `escapes` can warn of them.

Every connection of Django gets a wrapper that inspects its statements. There are two uses:

- In a transactional handler, a write on a connection outside the handler's transaction (its `unit`) gets a warning.
- Outside of handlers, a write registers its ``atomic()`` block. A later publish in that block then gets a warning if it
  does not join the transaction.

`OUTSIDE_WRITES` and `TEST_CASES` check that this version of Django has the private names that are used here.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from django.conf import settings
from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.signals import connection_created

from streamfw.brokerkit.private.django import OUTSIDE_WRITES, TEST_CASES, is_test_case_block
from streamfw.unit_of_work import current_unit, surrounding_unit
from streamfw.util.user_code import user_code_location

from .current import is_part_of
from .escapes import OpenTransaction, Warnings, django_remedy, is_write, warn_in_handler, warn_once

_STILL_IN_ATOMIC = (
    "Django's connection stays in the handler's atomic() inside outside_transaction(), so this write is undone if the "
    "handler fails: write through a second alias of the database"
)


def watch_connections() -> None:
    """Watch the connections of this thread, and all later ones."""
    if not OUTSIDE_WRITES.warn():  # False if a private name is missing
        return
    connection_created.connect(_install_write_check)
    if settings.configured and not TEST_CASES.problem:  # before 4.1, Django also lacks `initialized_only`
        for connection in connections.all(initialized_only=True):
            _install_write_check(connection)


class _OpenAtomic(OpenTransaction[BaseDatabaseWrapper]):
    """An ``atomic()`` block that has written, outside of any handler.

    Django has no object for a transaction, but it begins a new list of `hooks` after each commit or rollback. So the
    identity of that list tells whether the transaction is still open.
    """

    using = "current_transaction()"
    hooks: object

    def has_open_writes(self, connection: BaseDatabaseWrapper) -> bool:
        return connection.run_on_commit is self.hooks and not all(map(is_test_case_block, connection.atomic_blocks))


def _install_write_check(connection: BaseDatabaseWrapper, **_: object) -> None:
    if Warnings.are_on and _warn_if_outside not in connection.execute_wrappers:
        # In front, because leaving a program's `execute_wrapper` block removes the last entry.
        connection.execute_wrappers.insert(0, _warn_if_outside)


def _warn_if_outside(
    execute: Callable[..., object], sql: object, values: object, many: bool, context: Mapping[str, BaseDatabaseWrapper]
) -> object:
    """Check a statement if it writes, and execute it.

    This is one of Django's ``execute_wrappers``. `task_calls` recognises it by its name.
    """
    if Warnings.are_on and isinstance(sql, str) and is_write(sql):
        _check_write(context["connection"], sql)
    return execute(sql, values, many, context)


def _check_write(connection: BaseDatabaseWrapper, sql: str) -> None:
    """Warn of a write that is on the wrong side of the handler's transaction. Outside of handlers, register its block.

    Django runs the queries of async code in a thread of its own, whose connection is in no handler's transaction.
    """
    if (unit := current_unit()) is not None:
        # A transaction of the memory broker with a connection is a test's, which may have begun its own `atomic()`.
        is_test_transaction = unit._cheap_savepoints and unit.connection is not None
        if not is_test_transaction and not is_part_of(unit, connection):
            warn_in_handler("a write with Django's ORM", django_remedy(unit, connection), sql)
    # The handler is inside `outside_transaction()`, but this connection is still in its transaction.
    elif (outer_unit := surrounding_unit()) is not None and is_part_of(outer_unit, connection):
        warn_once(user_code_location() or "a handler", _STILL_IN_ATOMIC)
    elif not TEST_CASES.problem and connection.atomic_blocks:
        atomic = _OpenAtomic(connection)
        atomic.hooks = connection.run_on_commit
        atomic.register()
