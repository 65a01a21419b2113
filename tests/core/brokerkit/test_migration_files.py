"""Migrations as files, and which of their statements a database of SQLite or MySQL lacks."""

import re
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from streamfw.brokerkit.migration_files import Migration, read_migrations
from streamfw.brokerkit.sql.migrations import STORE_FORMAT, Migrations

ROOT = Path(__file__).resolve().parents[3]
TABLE = "create table if not exists t (id int, primary key (id)) without rowid"
PLAIN = "create table if not exists u (name varchar(9))"
COLUMNS = "alter table t add a int, add b int"
INDEX = "create index t_a on t (a)"


def folder_with(path, files):
    for name, text in files.items():
        (path / name).write_text(text)
    return path


def test_comments_are_not_sent_and_line_ends_do_not_matter(tmp_path):
    text = "-- title: a: b\r\n-- compatible from: 2\r\nselect\r\n-- why\r\n  -- stays\r\n1;\r\n"
    files = {"01_a.sql": "-- title: a\nselect 0;", "02_b.sql": text, "02_b.sql~": ""}
    assert read_migrations(folder_with(tmp_path, files)) == (
        Migration(1, "a", 1, "select 0;"),
        Migration(2, "a: b", 2, "select\n  -- stays\n1;"),
    )


@pytest.mark.parametrize(
    ("files", "error"),
    [
        ({}, "has no migrations"),
        ({"01_a.sql": "-- title: a", "03_c.sql": "-- title: c"}, "03_c.sql is migration 2"),
        ({"01_a.sql": "-- title: a", "01_b.sql": "-- title: b"}, "01_b.sql is migration 2"),
        ({"01_a.sql": TABLE}, "has no title"),
        ({"01_a.sql": "-- title: a\nupdate t set a = 1;"}, "must begin with"),
        ({"01_a.sql": "-- title: a\nalter table t add column a int;"}, "must begin with"),
    ],
)
def test_wrong_files_are_refused(tmp_path, files, error):
    with pytest.raises(RuntimeError, match=error):
        Migrations(folder_with(tmp_path, files))


@pytest.mark.slow
def test_the_migrations_are_read_from_a_zip(tmp_path):
    archive = tmp_path / "packages.zip"
    with zipfile.ZipFile(archive, "w") as file:
        for package in ("streamfw_sqlite", "streamfw_mysql", "streamfw_postgres"):
            for path in (ROOT / package).rglob("*"):
                if path.suffix in (".py", ".sql"):
                    file.write(path, path.relative_to(ROOT))
    modules = "streamfw_sqlite.connection, streamfw_mysql.schema, streamfw_postgres.schema.queues"
    code = f"import sys; sys.path.insert(0, sys.argv[1]); import {modules}; print({modules})"
    done = subprocess.run([sys.executable, "-c", code, archive], capture_output=True, text=True)
    assert done.stdout.count(archive.name) == 3, done.stderr


def test_a_database_gets_only_what_it_lacks(tmp_path):
    files = {
        "01_a.sql": f"-- title: a\n{TABLE};",
        "02_b.sql": f"-- title: b\n{PLAIN};\n{COLUMNS};\n{INDEX};",
        "03_c.sql": "-- title: c\nalter table u add c int;",
    }
    migrations = Migrations(folder_with(tmp_path, files))
    whole_t = "create table if not exists t (id int,\n  a int, b int, primary key (id)) without rowid"
    whole_u = "create table if not exists u (name varchar(9),\n  c int)"
    assert migrations.extended == ["t", "u"]
    assert migrations.missing() == [whole_t, whole_u, INDEX, STORE_FORMAT]
    assert migrations.missing({"t"}) == [whole_u, COLUMNS, INDEX, STORE_FORMAT], "after an interrupted start"
    assert migrations.missing({"t", "t.a", "u"}, has_format=True) == [INDEX, "alter table u add c int"]
    assert migrations.missing({"t", "t.a", "t_a", "u", "u.c"}, has_format=True) == []
    assert whole_t not in migrations.missing({"u"}, has_format=True), "a lost table is not replaced in silence"


def test_only_one_statement_per_kind_of_database_names_the_columns_of_a_new_message():
    insert = re.compile(r"insert into \S*[._]message\b")
    files = [path for path in ROOT.glob("streamfw*/**/*.py") if insert.search(path.read_text())]
    assert sorted(path.relative_to(ROOT).as_posix() for path in files) == [
        "streamfw/brokerkit/sql/queues.py",
        "streamfw_postgres/schema/content.py",
    ]


def test_each_folder_of_postgres_is_installed():
    from streamfw_postgres.offsets import OFFSETS
    from streamfw_postgres.schema.migrations import all_series

    folders = {path.name for path in (ROOT / "streamfw_postgres/migrations").iterdir()}
    assert folders == {part.name for part in (*all_series(), OFFSETS)}
