"""Finds the migrations that a database of SQLite or MySQL lacks.

Theory of operation
    A migration only adds: each statement creates a table or an index, or adds columns. So the catalog of a database
    tells which statements it lacks, and no number is stored. A stored number could not be trusted, because earlier
    releases add tables without changing it, and because MySQL cannot undo half of a migration.

    Earlier releases ignore what was added. So the format in ``streamfw_format`` stays, and their processes go on.

    A missing table is created together with the columns of later migrations. So a first start needs no right to alter
    tables.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from importlib.resources.abc import Traversable
from typing import Final

from streamfw.brokerkit.migration_files import read_migrations

from .schema import FORMAT

STORE_FORMAT: Final = f"insert into streamfw_format values (1, {FORMAT}, {FORMAT})"
"""The last statement for a new database. Other processes take its row as the sign that the tables exist."""
_KEYWORDS: Final = ("column", "constraint", "index", "key", "primary", "unique")
_AFTER_COLUMNS: Final = r",\s+(constraint |primary key \(|unique \()|\)[^)]*$"


class _Statement:
    """One statement. `name`: of its table, its index, or its first column as ``table.column``."""

    def __init__(self, sql: str) -> None:
        self.sql = sql
        self.columns: list[str] = []
        match sql.split():
            case ["create", "table", "if", "not", "exists", table, *_]:
                self.table = table
                self.name = table
            case ["create", "index", index, "on", table, *_]:
                self.table = table
                self.name = index
            case ["alter", "table", table, "add", column, *_] if column not in _KEYWORDS:
                self.table = table
                self.name = f"{table}.{column}"
                self.columns = [one.removesuffix(",") for one in " ".join(sql.split()).split(" add ")[1:]]
            case _:
                forms = "`create table if not exists T`, `create index I on T` or `alter table T add C`"
                raise RuntimeError(f"a statement of a migration must begin with {forms}, unlike {sql[:80]!r}")


class Migrations:
    """The migrations in a folder.

    - `tables`: the names of all tables.
    - `extended`: the tables that get a column or an index after the first migration.
    """

    def __init__(self, folder: Traversable) -> None:
        self._all: list[_Statement] = []
        self._later: list[_Statement] = []
        for migration in read_migrations(folder):
            statements = [_Statement(sql.strip()) for sql in migration.sql.split(";") if sql.strip()]
            self._all += statements
            if migration.version > 1:
                self._later += statements
        self.tables = {one.table for one in self._all}
        self.extended = sorted({one.table for one in self._later if one.name != one.table})

    def missing(self, existing: Collection[str] = (), has_format: bool = False) -> list[str]:
        """Return the statements that a database lacks.

        `existing`: its tables, and the indexes and each ``table.column`` of the `extended` ones. `has_format`: the
        first migration is complete. It is then not repeated, because an empty table would hide the loss of messages.
        """
        todo = [one for one in (self._later if has_format else self._all) if one.name not in existing]
        new_tables = {one.table for one in todo if one.name == one.table}
        statements: list[str] = []
        for one in todo:
            if one.name in new_tables:
                added = [column for later in todo if later.table == one.table for column in later.columns]
                statements.append(_with_columns(one.sql, added))
            elif not one.columns or one.table not in new_tables:
                statements.append(one.sql)
        return statements if has_format else [*statements, STORE_FORMAT]


def _with_columns(creation: str, columns: list[str]) -> str:
    """Return the creation of a table with further columns. SQLite needs them before the constraints."""
    if not columns:
        return creation
    return re.sub(_AFTER_COLUMNS, lambda rest: f",\n  {', '.join(columns)}{rest[0]}", creation, count=1)
