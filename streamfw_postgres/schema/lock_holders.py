"""Explains why a migration has not got its lock: which sessions are in its way, and how to end their work."""

import shlex
from typing import Final

import asyncpg

from .identifiers import with_schema

# Sessions that have locked a table of the schema $1. With $2, also those with a snapshot, for which an index waits.
# State and time are null for the sessions of other roles.
_HOLDERS: Final = """
select a.pid, a.application_name, a.state, a.usename, extract(epoch from now() - a.xact_start)::float8
from pg_catalog.pg_stat_activity a where a.datname = current_database() and a.pid <> pg_backend_pid()
and ($2 and a.backend_xmin is not null or a.pid in (
  select l.pid from pg_catalog.pg_locks l join pg_catalog.pg_class c on c.oid = l.relation
  join pg_catalog.pg_namespace n on n.oid = c.relnamespace where l.granted and n.nspname = $1))
order by 5 desc nulls last limit 5"""
# The queues whose messages an open transaction has locked or deleted, as that of a transactional handler does.
_QUEUES_IN_TRANSACTIONS: Final = """
select distinct c.queue from {schema}.message m join {schema}.consumer c on c.id = m.consumer
where m.xmax in (select transactionid from pg_catalog.pg_locks) order by 1"""


async def describe_lock_holders(connection: asyncpg.Connection, schema: str, is_index: bool) -> str:
    """Return the error of a migration that gives up. `is_index`: it builds an index concurrently."""
    sessions = "; ".join(
        f"pid {pid} ({name or 'unnamed'}, "
        + (f"role {role!r})" if seconds is None else f"{state}, in its transaction for {seconds:.0f} s)")
        for pid, name, state, role, seconds in await connection.fetch(_HOLDERS, schema, is_index)
    )
    names = [shlex.quote(queue) for queue in await _queues_in_transactions(connection, schema)] or ["QUEUE"]
    pause = " and ".join(f"`streamfw pause {name}`" for name in names)
    resume = " and ".join(f"`streamfw resume {name}`" for name in names)
    return (
        f"Postgres: migrating schema {schema!r} waits for a lock on its tables, held by "
        f"{sessions or 'a transaction that has ended since'}. To stop transactional handlers, run {pause}, migrate "
        f"again, and run {resume}. Let any other transaction end, or end it with pg_terminate_backend(PID)"
    )


async def _queues_in_transactions(connection: asyncpg.Connection, schema: str) -> list[str]:
    try:
        async with connection.transaction():
            await connection.execute("set local lock_timeout = '1s'")
            return [row[0] for row in await connection.fetch(with_schema(_QUEUES_IN_TRANSACTIONS, schema))]
    except asyncpg.PostgresError:  # the tables are missing, or cannot be read now
        return []
