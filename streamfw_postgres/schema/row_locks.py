"""SQL for the advisory lock of a row of the standard table."""

from typing import Final

# The number of the lock for the row with the alias `q`.
ROW_LOCK_SQL: Final = "hashint8extended({q}.id, {q}.tableoid::bigint)"
HELD_ADVISORY_LOCKS_SQL: Final = """select classid::bigint << 32 | objid::bigint from pg_catalog.pg_locks
where locktype = 'advisory' and objsubid = 1
and database = (select d.oid from pg_catalog.pg_database d where d.datname = current_database())"""
"""The advisory locks that any session of this database has."""
