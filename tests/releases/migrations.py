"""Prints the SQL that each Postgres migration of the imported streamfw installs, as JSON."""

import json

from streamfw_postgres import offsets
from streamfw_postgres.schema.migrations import Migration

try:
    from streamfw_postgres.broker import MIGRATION_SERIES
    from streamfw_postgres.schema.migrations import MigrationSeries, migration_sql
except ImportError:  # the names until 0.9
    from streamfw_postgres.broker import PARTS as MIGRATION_SERIES
    from streamfw_postgres.schema.migrations import Part as MigrationSeries
    from streamfw_postgres.schema.migrations import sql_of as migration_sql

if hasattr(offsets, "OFFSETS"):
    of_offsets = offsets.OFFSETS
else:  # these releases build the part inside a method
    of_offsets = MigrationSeries("stream_offset", (Migration(1, "offsets of streams", 1, offsets._TABLE),))
parts = (*MIGRATION_SERIES, of_offsets)
print(
    json.dumps(
        {f"{part.name} {one.version}": migration_sql(one, part, "s") for part in parts for one in part.migrations}
    )
)
