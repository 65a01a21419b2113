"""The table of rates: the handlers that each process has begun, or may begin. See `streamfw.contracts.limits.Rates`."""

from __future__ import annotations

from typing import Final

from streamfw_postgres.schema.migrations import MigrationSeries

RATES: Final = MigrationSeries.read("rates")  # the table with the handlers that each process has started, or may start

RESERVE_SQL: Final = "select granted, pause from {schema}.reserve_rates($1, $2, $3::text::jsonb)"
