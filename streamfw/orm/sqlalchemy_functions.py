"""Asks the database whether a query calls a function that may write, as in ``select debit(..)``."""

from __future__ import annotations

from typing import Final
from weakref import WeakKeyDictionary

from sqlalchemy import Connection, Dialect

from .effects import Effect, Statement

# Postgres lets only volatile functions write. Of those in C, such as random(), hardly any does.
_POSTGRES: Final = """select lower(p.proname) from pg_catalog.pg_proc p
join pg_catalog.pg_language l on l.oid = p.prolang where lower(p.proname) in ({}) and p.provolatile = 'v'
and (l.lanname not in ('c', 'internal') or p.proname ~ '^(pg_notify|lo_|lowrite)')"""
# MySQL does not enforce READS SQL DATA, so every stored function counts. SQLite has none.
_MYSQL: Final = "select lower(routine_name) from information_schema.routines where lower(routine_name) in ({})"
_WRITERS: Final = {"postgresql": _POSTGRES, "mysql": _MYSQL, "mariadb": _MYSQL}
_MOST_NAMES: Final = 10_000
_may_write: Final[WeakKeyDictionary[Dialect, dict[str, bool]]] = WeakKeyDictionary()  # each engine has its own dialect


def effect_on(connection: Connection, statement: Statement) -> Effect:
    """Return the effect of a statement. Each new name of a function costs one query on `connection`."""
    dialect = connection.dialect
    if statement.effect >= Effect.UNKNOWN or not statement.calls or dialect.name not in _WRITERS:
        return statement.effect
    known = _may_write.setdefault(dialect, {})
    if new := [name for name in statement.calls if name not in known]:
        if len(known) > _MOST_NAMES:
            forget_functions(dialect)
        writers = _writers_among(connection, new)
        known.update({name: name in writers for name in new})
    return Effect.WRITE if any(known[name] for name in statement.calls) else statement.effect


def writers_in(dialect: Dialect, statement: Statement) -> set[str]:
    """Return the functions for which `effect_on` has counted a query as a write."""
    known = _may_write.get(dialect, {})
    return {name for name in statement.calls if known.get(name)}


def forget_functions(dialect: Dialect) -> None:
    """Ask again from now on. A query may have failed because a migration has yet to create its function."""
    _may_write.pop(dialect, None)


def _writers_among(connection: Connection, names: list[str]) -> set[str]:
    """Use the driver's cursor, which calls no listener. The names consist of word characters."""
    cursor = connection.connection.cursor()
    cursor.execute(_WRITERS[connection.dialect.name].format(", ".join(f"'{name}'" for name in names)))
    writers = {row[0] for row in cursor.fetchall()}
    cursor.close()
    return writers
