"""The records of jobs that Django's tests make outside of a test app."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from itertools import islice

from streamfw.memory.jobs import JobTable


class KeptRecords:
    """The tables during one test, by database.

    They keep the records of earlier tests, because ``setUpTestData`` makes some. A test app sees only those of this
    test, and what it adds is kept only for this test, because the next one may use the same ids.
    """

    def __init__(self, before: KeptRecords | None) -> None:
        self._tables: dict[str, JobTable] = {} if before is None else before._tables
        for table, key in () if before is None else before._of_test_apps:
            table.remove(key)
        self._of_test_apps: set[tuple[JobTable, str]] = set()
        self._earlier = {database: len(table.rows) for database, table in self._tables.items()}

    def table(self, database: str) -> JobTable:
        """Return the records of a database."""
        return self._tables.setdefault(database, JobTable())

    @contextmanager
    def shared(self, database: str, inside: JobTable) -> Generator[None, None, None]:
        """Give this test's records to the table of a test app, and take its changes back at the end."""
        table = self.table(database)
        count = max(0, len(table.rows) - self._earlier.get(database, 0))
        given = dict(islice(reversed(table.rows.items()), count))
        for key, record in reversed(given.items()):
            if (table, key) not in self._of_test_apps:  # each test app begins afresh
                inside.store(record)
        try:
            yield
        finally:
            for key, record in list(inside.rows.items()):
                if record is not given.get(key):
                    table.store(record)
                    self._of_test_apps.add((table, key))
