"""Finds identity sequences that are behind the ids in their tables.

Logical replication copies rows, but no sequences. After such a move, new messages would get lower ids than the waiting
ones and overtake them, until an id is taken and the publish fails.
"""

from __future__ import annotations

from typing import Final

import asyncpg

from .identifiers import with_schema

_TABLES_WITH_IDENTITY: Final = ("consumer", "journal", "log", "message")

# $1 schema, $2 tables. Returns those that the role may read, together with the sequence of their column `id`.
_READABLE_SEQUENCES: Final = """
select t.relname, s.oid::regclass::text from pg_class t
join pg_namespace n on n.oid = t.relnamespace
join pg_depend d on d.refclassid = 'pg_class'::regclass and d.refobjid = t.oid
  and d.classid = 'pg_class'::regclass and d.deptype = 'i'
join pg_class s on s.oid = d.objid and s.relkind = 'S'
where n.nspname = $1 and t.relname = any($2::name[])
  and has_table_privilege(t.oid, 'select') and has_table_privilege(s.oid, 'select')
order by t.relname"""


async def sequence_warnings(connection: asyncpg.Connection, schema: str) -> list[str]:
    """Return a warning for each sequence that is behind, with the statement that mends it. Sequences that the role may
    not read are left out, and so are those of locked tables."""
    warnings = []
    for table_name, sequence in await connection.fetch(_READABLE_SEQUENCES, schema, _TABLES_WITH_IDENTITY):
        table = with_schema(f"{{schema}}.{table_name}", schema)
        try:
            highest_id, next_id = await _read_ids(connection, table, sequence)
        except asyncpg.LockNotAvailableError:  # A warning is no reason to hold up a deploy during ``vacuum full``.
            continue
        if highest_id is None or next_id > highest_id:
            continue
        sequence_literal = await connection.fetchval("select quote_literal($1::text)", sequence)
        warnings.append(
            f"the sequence {sequence} continues with {next_id}, but its table has ids up to {highest_id}, as after a "
            "move by logical replication. New rows would get out of order, or be refused. Stop the services, and run: "
            f"select setval({sequence_literal}, greatest(max(id), nextval({sequence_literal}))) from {table};"
        )
    return warnings


async def _read_ids(connection: asyncpg.Connection, table: str, sequence: str) -> tuple[int | None, int]:
    """Return the table's highest id, and the sequence's next one. Raises `asyncpg.LockNotAvailableError`."""
    async with connection.transaction():
        await connection.execute("set local lock_timeout = '200ms'")
        # The sequence is read after the snapshot was taken, so a concurrent publish cannot make it look behind.
        ((highest_id, next_id),) = await connection.fetch(
            f"select (select max(id) from {table}), last_value + is_called::int from {sequence}"
        )
    return highest_id, next_id
