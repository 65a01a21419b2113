"""Recognises the errors by which a database asks to repeat a transaction, whichever driver has raised them."""

from __future__ import annotations

from typing import Final

from streamfw.contracts.store.sql import is_outdated_plan

__all__ = ["MYSQL_CONFLICTS", "is_conflict", "mysql_error_number"]

# A serialization failure, and the state that Postgres has for a deadlock.
_CONFLICT_SQLSTATES: Final = ("40001", "40P01")
MYSQL_CONFLICTS: Final = (1020, 1213, 1412, 3101)
"""A row or a table has changed since the snapshot, a deadlock, or a refusal of Group Replication. Most have no SQLSTATE
of their own, and many drivers do not report one. A lock timeout is no conflict, as on Postgres: it may recur."""
# MySQL has no such savepoint, or refuses a statement in XA.
_MYSQL_ERRORS_AFTER_ROLLBACK: Final = (1305, 1399, 1402, 1614)
_MYSQL_DRIVERS: Final = frozenset(
    {"asyncmy", "pymysql", "cymysql", "MySQLdb", "_mysql_exceptions", "mysql", "_mysql_connector", "mariadb"}
)


def mysql_error_number(error: BaseException | None) -> int:
    """Return the number of an error of any MySQL driver, or 0. The class of an error differs between versions."""
    if error is None or _MYSQL_DRIVERS.isdisjoint([cls.__module__.partition(".")[0] for cls in type(error).__mro__]):
        return 0
    for candidate in (getattr(error, "errno", None), *error.args[:1]):
        if isinstance(candidate, int):
            return candidate
    return 0


def is_conflict(error: BaseException | None) -> bool:
    """Return whether `error`, or one of its causes, means that the transaction should be repeated.

    The errors of ORMs and of publishes have the driver's error as their cause.
    """
    for _ in range(12):  # causes may form a cycle
        if error is None:
            return False
        if isinstance(error, BaseExceptionGroup):
            return any(map(is_conflict, error.exceptions))
        number = mysql_error_number(error)
        if (
            number in MYSQL_CONFLICTS
            or getattr(error, "sqlstate", None) in _CONFLICT_SQLSTATES
            or is_outdated_plan(error)
        ):
            return True
        # MySQL's conflicts end the whole transaction, so the rollback of an ORM that handles one fails too.
        error = error.__context__ if number in _MYSQL_ERRORS_AFTER_ROLLBACK else error.__cause__
    return False
