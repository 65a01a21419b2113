"""The numbered migrations of SQLite and MySQL, on the tables of each release that had these brokers."""

import asyncio
import shutil
import sqlite3
from contextlib import closing

import pytest

from streamfw import App
from streamfw.brokerkit.sql.migrations import Migrations

from .conftest import HERE, ROOT, repetition, since

# In one worker, each release is unpacked and compiled once.
pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("releases")]


class Sqlite:
    def __init__(self, path):
        self.path, self.url = path, f"sqlite:///{path}"

    def sql(self, statement):
        with closing(sqlite3.connect(self.path)) as connection:
            return connection.execute(statement).fetchall()


def texts(database):
    """Return the definitions of tables and indexes, as the database shows them."""
    if isinstance(database, Sqlite):
        return dict(database.sql("select name, sql from sqlite_master where sql is not null"))
    names = [name for (name,) in database.sql("show tables")]
    return {name: database.sql(f"show create table {name}")[0][1] for name in names}


def words(database):
    """The same without the order of columns and without white space, which depend on when a column was added."""
    return {name: sorted(sql.replace(",", " ").split()) for name, sql in texts(database).items()}


@pytest.fixture(params=["sqlite", repetition("mysql")])
def databases(request, tmp_path):
    """Two empty databases."""
    if request.param == "sqlite":
        yield Sqlite(tmp_path / "one.db"), Sqlite(tmp_path / "other.db")
        return
    server = request.getfixturevalue("mysql_server")
    with server.temporary() as one, server.temporary() as other:
        yield one, other


async def publish(database, *numbers):
    async with App(broker=database.url).running() as app:
        for number in numbers:
            await app.publish("q", number)


def count_of_steps(release, package):
    if release.name == "d5b3f259":  # it had no files for them
        return 4
    return len(list((release.packages / package).glob("migrations/*.sql")))


@since("d5b3f259")
async def test_the_released_migrations_install_the_texts_of_the_release(release, databases, tmp_path, monkeypatch):
    for package, module in (("streamfw_sqlite", "connection"), ("streamfw_mysql", "schema")):
        (tmp_path / package).mkdir()
        steps = sorted((ROOT / package).glob("migrations/*.sql"))
        for file in steps[: count_of_steps(release, package)]:
            shutil.copy(file, tmp_path / package)
        monkeypatch.setattr(f"{package}.{module}.MIGRATIONS", Migrations(tmp_path / package))
    released, today = databases
    await asyncio.to_thread(release.then, HERE / "sql_tables.py", released.url)
    await publish(today)
    assert len(texts(released)) >= 12
    assert texts(today) == texts(released)


@since("364d440", special="364d440")  # its tables need the most migrations
async def test_an_upgraded_database_is_like_a_new_one(release, databases):
    """A supported release goes on publishing to both."""

    async def released(database, number):
        await asyncio.to_thread(release.then, HERE / "sql_tables.py", database.url, str(number))

    upgraded, new = databases
    await released(upgraded, 1)
    await publish(upgraded, 2)
    await publish(new, 1, 2)
    for database in databases:
        if release.is_supported:
            await released(database, 3)
        else:
            await publish(database, 3)
    assert words(upgraded) == words(new)
    for database in databases:
        assert list(database.sql("select body from streamfw_message order by id")) == [(b"1",), (b"2",), (b"3",)]
        assert list(database.sql("select version, compatible from streamfw_format")) == [(1, 1)]
