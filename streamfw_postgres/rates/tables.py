"""The table of rates: the handlers that each process has begun, or may begin. See `streamfw.contracts.limits.Rates`."""

from __future__ import annotations

from typing import Final

from streamfw_postgres.schema.migrations import Part

RATES: Final = Part.read("rates")

RESERVE_SQL: Final = "select granted, pause from {schema}.reserve_rates($1, $2, $3::text::jsonb)"
