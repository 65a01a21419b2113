"""Today's code opens the dump of each release. These tests run no old code, so they need no git."""

import json

import pytest

from . import checks, dumps
from .dumped_programs import PROGRAMS, open_all
from .history import RELEASES, releases_since
from .sql_databases import Sqlite, publish, words


def on_releases(kind):
    return pytest.mark.parametrize("commit", releases_since(dumps.FIRST_RELEASES[kind]), ids=RELEASES.get)


def check_all(found, commit):
    assert "queues" in found
    for name, got in json.loads(json.dumps(found)).items():  # as a process would print it
        function = PROGRAMS[name].function
        if function == "jobs":
            checks.jobs(got, commit)
        else:
            getattr(checks, function)(got)


@on_releases("sqlite")
async def test_sqlite(commit, tmp_path):
    """The upgraded tables must also be like new ones."""
    upgraded = Sqlite(tmp_path / "released.db")
    sets = dumps.load_sqlite(commit, upgraded.path)
    check_all(await open_all(commit, "sqlite", f"{upgraded.url}?synchronous=normal", sets), commit)

    new = Sqlite(tmp_path / "new.db")
    await publish(new)
    assert words(upgraded) == words(new)
    assert upgraded.sql("select version, compatible from streamfw_format") == [(1, 1)]


@pytest.mark.postgres
@on_releases("postgres")
async def test_postgres(commit, database):
    sets = await dumps.load_postgres(commit, database)
    check_all(await open_all(commit, "postgres", f"{database.dsn}&auto_migrate=true", sets), commit)


def test_loading_moves_the_times_of_rows_and_nothing_else():
    def dump(seconds, timestamp):
        header = f'{{"streamfw-due":"{seconds}.25"}}'.encode().hex()
        return (
            "CREATE TABLE t (at bigint DEFAULT (1800000000));\n"
            f"INSERT INTO t VALUES(7,-{seconds}000001,{seconds}.5,X'{header}',X'1800000000',8800000000);\n"
            f"INSERT INTO t VALUES ('{timestamp}', '-infinity', '\\x{header}');"
        )

    moved = dumps.with_moved_times(dump(1_800_003_600, "2027-01-15 09:00:00+00"), 1_800_000_000, 1_800_086_400)
    assert moved == dump(1_800_090_000, "2027-01-16 09:00:00+00:00")
