"""Apps on a cell's broker that run in the test's own process."""

import sqlite3
from contextlib import closing

from streamfw import App, Backoff, subscriber

from .forms import FORMS, LONG_SECONDS

AT_ONCE = Backoff(first=0.01, max=0.01)


class Shop:
    """A sender with a SQLite store, and a receiver on the broker of the cell."""

    def __init__(self, cell):
        self.cell, self.name = cell, cell.site.name
        self.path = cell.site.directory / "sender.db"
        self.got = []

    def app(self, *handlers, **options):
        brokers = FORMS[self.cell.form].brokers(self.cell.site) | {"own": f"sqlite:///{self.path}?synchronous=normal"}
        return App(*handlers, name="shop", brokers=brokers, **options)

    def subscriber(self, **options):
        source = FORMS[self.cell.form].source(self.cell.site, "main", LONG_SECONDS)
        order = "key" if self.cell.ordered else None
        return subscriber(source, group="main", ordered_by=order, backoff=AT_ONCE, **options)

    def sql(self, statement):
        with closing(sqlite3.connect(self.path, timeout=60, isolation_level=None)) as connection:
            return connection.execute(statement).fetchall()

    def count(self, table):
        return self.sql(f"select count(*) from streamfw_{table}")[0][0]
