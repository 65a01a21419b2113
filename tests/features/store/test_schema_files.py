"""The files in docs/schema show what the migrations create."""

import re
import runpy
from pathlib import Path

import pytest

from streamfw_mysql.schema import MIGRATIONS as MYSQL

ROOT = Path(__file__).resolve().parents[3]
STALE = "run `make schema`"


@pytest.fixture(scope="module")
def render():
    return runpy.run_module("scripts.render_schema")


@pytest.mark.parametrize("kind", ["sqlite", "mysql"])
def test_the_file_is_current(render, kind):
    assert (ROOT / f"docs/schema/{kind}.sql").read_text() == render[kind](), STALE


@pytest.mark.parametrize("server", ["database", pytest.param("database15", marks=pytest.mark.repetition)])
async def test_the_file_of_postgres_is_current_on_each_version(render, server, migrated, request):
    dsn = request.getfixturevalue(server).dsn
    assert (ROOT / "docs/schema/postgres.sql").read_text() == await render["postgres"](dsn), STALE


def test_no_line_is_broken_within_quotes(render):
    sql = "create index i on t (a) where " + " and ".join(["owner <> ' it''s a set'"] * 20)
    lines = render["wrapped"](sql).splitlines()
    assert len(lines) > 1
    assert " ".join(line.strip() for line in lines) == sql
    assert [line for line in lines if line.count("'") % 2] == []


def test_sqlite_and_mysql_have_the_same_columns():
    """They share their statements. Only MySQL needs the tables `turn` and `crash_record`, and virtual columns."""

    def columns(kind):
        text = (ROOT / f"docs/schema/{kind}.sql").read_text()
        tables = re.findall(r"^create table (\w+) \(\n(.*?)^\)", text, re.MULTILINE | re.DOTALL)
        return {name: [line.split()[0] for line in body.splitlines() if "virtual" not in line] for name, body in tables}

    of_mysql = columns("mysql")
    del of_mysql["streamfw_crash_record"]  # SQLite has no row locks, under which it would count crashes
    assert of_mysql == columns("sqlite") | {"streamfw_turn": ["id"]}


def test_a_first_start_on_mysql_needs_no_right_to_alter():
    assert {sql.split()[0] for sql in MYSQL.missing()} == {"create", "insert"}
