"""Prints the SQL that each Postgres migration of the imported streamfw installs, as JSON."""

import json

from streamfw.brokerkit.migration_files import Migration
from streamfw_postgres import broker, offsets
from streamfw_postgres.schema import migrations

if hasattr(migrations, "MigrationSeries"):
    MigrationSeries, migration_sql = migrations.MigrationSeries, migrations.migration_sql
    all_series = getattr(broker, "MIGRATION_SERIES", None) or migrations.all_series()
else:  # the names until 0.9
    MigrationSeries, migration_sql, all_series = migrations.Part, migrations.sql_of, broker.PARTS

if hasattr(offsets, "OFFSETS"):
    of_offsets = offsets.OFFSETS
else:  # these releases build the part inside a method
    of_offsets = MigrationSeries("stream_offset", (Migration(1, "offsets of streams", 1, offsets._TABLE),))
parts = (*all_series, of_offsets)
print(
    json.dumps(
        {f"{part.name} {one.version}": migration_sql(one, part, "s") for part in parts for one in part.migrations}
    )
)
