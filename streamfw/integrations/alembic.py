"""A plugin that hides streamfw's tables from Alembic's autogenerate, which would otherwise drop them.

Alembic 1.18 and later load it by an entry point whenever they are imported. So it imports no broker, and reads the
names of the tables from the folder `migrations` of each broker's package. For Postgres, that has one folder per part.
"""

import re
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Final, Self

if TYPE_CHECKING:
    from alembic.autogenerate.api import AutogenContext
    from alembic.runtime.environment import NameFilterParentNames, NameFilterType
    from alembic.runtime.plugins import Plugin
    from alembic.util import PriorityDispatchResult
    from sqlalchemy import Connection

_CREATED_TABLE: Final = re.compile(r"^create (?:unlogged )?table (?:if not exists )?(?:\{schema\}\.)?(\w+)", re.M)
# Our tables of applied migrations, known by a column. This runs in any project, also on Postgres 11 or on Redshift.
_VERSION_TABLES: Final = """
select n.nspname, c.relname from pg_catalog.pg_class c join pg_catalog.pg_namespace n on n.oid = c.relnamespace
join pg_catalog.pg_attribute a on a.attrelid = c.oid where a.attname = 'compatible_from'"""
# For each table: its schema, its name, the table whose partition it is or else its name again, and whether the search
# path finds it.
_POSTGRES_TABLES: Final = """
select n.nspname, c.relname, root.relname, pg_table_is_visible(c.oid)
from pg_catalog.pg_class c join pg_catalog.pg_namespace n on n.oid = c.relnamespace
join pg_catalog.pg_class root on root.oid = coalesce(pg_partition_root(c.oid), c.oid) where c.relkind in ('r', 'p')"""


def _migration_folders() -> list[Path]:
    return list(Path(__file__).parents[2].glob("streamfw_*/migrations"))


def _tables_created_in(folder: Path) -> set[str]:
    return {name for file in folder.glob("*.sql") for name in _CREATED_TABLE.findall(file.read_text("utf-8"))}


def _find_postgres_tables(connection: Connection) -> dict[tuple[str, str], bool]:
    """Return the schema and the name of each of our tables, and whether the search path finds it.

    Their names are common, and a user's tables may share their schema. So a name counts only if its part is migrated.
    """
    names_by_version_table = {
        "migration" if part.name == "queues" else f"{part.name}_migration": _tables_created_in(part)
        for folder in _migration_folders()
        for part in folder.glob("*/")
    }
    ours: set[tuple[str, str]] = set()
    for schema, name in connection.exec_driver_sql(_VERSION_TABLES):
        if name in names_by_version_table:
            ours.update((schema, created) for created in (name, *names_by_version_table[name]))
    tables = connection.exec_driver_sql(_POSTGRES_TABLES).all() if ours else []
    return {(schema, name): is_visible for schema, name, root, is_visible in tables if (schema, root) in ours}


def _hide_our_tables(context: AutogenContext, _operations: object) -> PriorityDispatchResult:
    """Filter the names before Alembic compares the tables, so that it does not log ours as removed either."""
    from alembic.util import PriorityDispatchResult

    connection = context.connection
    assert connection is not None
    default_schema = connection.dialect.default_schema_name
    on_postgres = _find_postgres_tables(connection) if connection.dialect.name == "postgresql" else {}
    # Alembic names no schema for a table that the search path finds.
    schema_of_visible = {name: schema for (schema, name), is_visible in on_postgres.items() if is_visible}
    prefixed = {name for folder in _migration_folders() for name in _tables_created_in(folder)}
    # If a table with a model were hidden, Alembic would create it again.
    modelled = {(table.schema or default_schema, table.name) for table in context.sorted_tables}
    run_other_filters = context.run_name_filters

    def run_name_filters(name: str | None, type_: NameFilterType, parent_names: NameFilterParentNames) -> bool:
        table = (parent_names.get("schema_name") or schema_of_visible.get(name or "", default_schema), name)
        if type_ == "table" and (name in prefixed or table in on_postgres) and table not in modelled:
            return False
        return run_other_filters(name, type_, parent_names)

    context.run_name_filters = run_name_filters  # type: ignore[method-assign]  # a plugin cannot add a filter otherwise
    return PriorityDispatchResult.CONTINUE


class _PluginModule(ModuleType):
    """Alembic 1.18 and 1.19 iterate over an entry point, and later ones warn unless it is a module. This is both."""

    def __iter__(self) -> Iterator[Self]:
        yield self

    def setup(self, plugin: Plugin) -> None:
        from alembic.util import DispatchPriority  # not at the top, because importing Alembic imports this module

        plugin.add_autogenerate_comparator(_hide_our_tables, "autogenerate", priority=DispatchPriority.FIRST)


PLUGIN: Final = _PluginModule(__name__)
