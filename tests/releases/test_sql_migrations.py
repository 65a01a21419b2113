"""The numbered migrations of SQLite and MySQL, on the tables of each release that had these brokers."""

import asyncio
import shutil

import pytest

from streamfw.brokerkit.sql.migrations import Migrations

from .conftest import repetition, since
from .history import HERE, ROOT
from .sql_databases import Sqlite, publish, texts, words

pytestmark = pytest.mark.slow


@pytest.fixture(params=["sqlite", repetition("mysql")])
def databases(request, tmp_path):
    """Two empty databases."""
    if request.param == "sqlite":
        yield Sqlite(tmp_path / "one.db"), Sqlite(tmp_path / "other.db")
        return
    server = request.getfixturevalue("mysql_server")
    with server.temporary() as one, server.temporary() as other:
        yield one, other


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


@pytest.mark.mysql
@since("364d440", special="364d440")  # its tables need the most migrations
async def test_an_upgraded_database_of_mysql_is_like_a_new_one(release, mysql_server):
    """`test_dumps.py` has the same for SQLite."""
    with mysql_server.temporary() as upgraded, mysql_server.temporary() as new:
        await asyncio.to_thread(release.then, HERE / "sql_tables.py", upgraded.url, "1")
        await publish(upgraded, 2)
        await publish(new, 1, 2)
        assert words(upgraded) == words(new)
        for database in (upgraded, new):
            assert list(database.sql("select body from streamfw_message order by id")) == [(b"1",), (b"2",)]
            assert list(database.sql("select version, compatible from streamfw_format")) == [(1, 1)]
