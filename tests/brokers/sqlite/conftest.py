import sqlite3
from contextlib import closing

import pytest

from streamfw_sqlite import SqliteBroker


class File:
    """A database, as another program uses it."""

    def __init__(self, path):
        self.path, self.url = path, f"sqlite:///{path}"

    def broker(self, **options):
        return SqliteBroker(self.url, **options)

    def connect(self, **options):
        return closing(sqlite3.connect(self.path, timeout=60, **options))

    def script(self, sql):
        with self.connect() as db:
            db.executescript(sql)

    def rows(self, sql):
        with self.connect() as db:
            return db.execute(sql).fetchall()

    def column(self, sql):
        return [row[0] for row in self.rows(sql)]

    def bodies(self):
        return self.column("select body from streamfw_message order by id")


@pytest.fixture
def file(tmp_path):
    return File(tmp_path / "shop.db")
