"""Today's code opens the dump of each release. These tests run no old code, so they need no git."""

import json

import pytest

from . import checks, dumps
from .conftest import cases_since
from .dumped_programs import PROGRAMS, open_all, programs_of
from .history import RELEASES, releases_since
from .sql_databases import Sqlite, publish, words


def check_all(found, commit):
    assert found
    for name, got in json.loads(json.dumps(found)).items():  # as a process would print it
        function = PROGRAMS[name].function
        if function == "jobs":
            checks.jobs(got, commit)
        else:
            getattr(checks, function)(got)


@pytest.mark.parametrize("commit", releases_since(dumps.FIRST_RELEASES["sqlite"]), ids=RELEASES.get)
async def test_sqlite(commit, tmp_path):
    """The upgraded tables must also be like new ones."""
    upgraded = Sqlite(tmp_path / "released.db")
    sets = dumps.load_sqlite(commit, upgraded.path)
    check_all(await open_all(programs_of(commit, "sqlite"), f"{upgraded.url}?synchronous=normal", sets), commit)

    new = Sqlite(tmp_path / "new.db")
    await publish(new)
    assert words(upgraded) == words(new)
    assert upgraded.sql("select version, compatible from streamfw_format") == [(1, 1)]


async def check_on_postgres(names, commit, database):
    sets = await dumps.load_postgres(commit, database)
    check_all(await open_all(names, f"{database.dsn}&auto_migrate=true", sets), commit)


@pytest.mark.postgres
@pytest.mark.parametrize("commit", RELEASES, ids=RELEASES.get)
async def test_the_migrations_and_the_queues_of_postgres(commit, database):
    await check_on_postgres(["queues"], commit, database)


@pytest.mark.postgres
@pytest.mark.parametrize("commit", cases_since("364d440"), ids=RELEASES.get)  # each costs over two seconds of CPU
async def test_the_other_programs_on_postgres(commit, database):
    names = programs_of(commit, "postgres")
    names.remove("queues")
    await check_on_postgres(names, commit, database)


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
