"""SQL for the advisory lock by which a process claims a row of streamfw's queue table, in the advisory form."""

from typing import Final

# The number of the lock for the row with the alias `q`.
ROW_LOCK_SQL: Final = "hashint8extended({q}.id, {q}.tableoid::bigint)"
# `pg_locks` shows a lock with one 64-bit key as two halves, and with `objsubid` 1.
HELD_ADVISORY_LOCKS_SQL: Final = """select classid::bigint << 32 | objid::bigint from pg_catalog.pg_locks
where locktype = 'advisory' and objsubid = 1
and database = (select d.oid from pg_catalog.pg_database d where d.datname = current_database())"""
"""The advisory locks that any session of this database has."""
