"""The tables and routines of journals.

Theory of operation
    An append takes an advisory lock, inserts the next row, and commits without waiting for the disk, which frees the
    lock. A second transaction then locks that row. This writes to the WAL and leaves no dead row, and its ordinary
    commit flushes everything before it. So writers share flushes, and every row that its writer gets a reply for is
    durable.

    A reader may see a row that a crash then removes. It names its last row by number and time, so it is refused
    afterwards.

    The routines assign results that they do not need, because `perform` would start the executor.
"""

from __future__ import annotations

from typing import Final

from streamfw_postgres.schema.migrations import MigrationSeries

JOURNALS: Final = MigrationSeries.read("journal")
