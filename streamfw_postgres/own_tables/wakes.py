"""Wakes the subscribers of a service's own table when a transaction of another program commits.

The table is never altered, so the deferred trigger of ``migrations/queues/07_wakes.sql`` is on a table of streamfw.
``wake_table`` inserts a row there and deletes it at once. The trigger fires at the commit all the same.
"""

from __future__ import annotations

from typing import Final

from streamfw_postgres.schema.migrations import MigrationSeries

CAN_WAKE_SQL: Final = """
select exists (select from pg_catalog.pg_proc p join pg_catalog.pg_namespace n on n.oid = p.pronamespace
  where n.nspname = $1::text and p.proname = 'wake_table' and has_schema_privilege(n.oid, 'usage')
    and has_function_privilege(p.oid, 'execute'))"""


TABLE_WAKES: Final = MigrationSeries.read("table_wakes")
