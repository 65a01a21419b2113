"""The tables and routines of logs.

Theory of operation
    Records get their offsets under one advisory lock per log, which is held until the commit. So offsets are dense, and
    a reader never passes one that is committed later.

    A caller's transaction must not hold that lock. So each log has an *intake*: an ordinary group of its name in the
    queue tables. Every way to publish reaches it, also SQL and older releases, and delayed messages wait there. Each
    append and each scan first moves the committed rows of the intake into the log. So a late commit is never skipped.

    The procedures commit before they reply, so a suspended client holds no lock.
"""

from __future__ import annotations

from typing import Final

from streamfw_postgres.schema.migrations import MigrationSeries

INTAKE: Final = "streamfw.log"
"""The name of the intake's group."""

LOGS: Final = MigrationSeries.read("log")

# $1 name, $2 group. Returns the id of the intake, if a log has this group. Needs the tables of the journals.
INTAKE_OF_GROUP_SQL: Final = """
select l.intake from {schema}.log l join {schema}.journal j on j.log = 'log:' || l.id
where l.name = $1::text and j.grp = $2::text"""
