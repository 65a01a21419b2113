"""The warnings of escapes neither break nor slow the rest of a program that uses SQLAlchemy."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from streamfw.orm.escapes import is_write


@pytest.fixture
def run(tmp_path):
    def run(program, warns=True):
        command = [sys.executable, Path(__file__).with_name("bystanders.py"), program]
        env = os.environ if warns else {**os.environ, "STREAMFW_TRANSACTION_WARNINGS": "false"}
        done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        return done.stdout + done.stderr

    return run


@pytest.mark.long
@pytest.mark.timeout(300)
def test_the_first_app_may_start_while_a_listener_runs_in_this_or_another_thread(run):
    assert run("listeners") == ""
    assert run("interrupted_statement") == ""
    assert run("transactional_app") == ""


@pytest.mark.long
def test_the_calls_of_a_small_session(run):
    with_20_objects, *small = map(float, run("cost").split())
    assert max(small) <= 1.05
    assert with_20_objects <= 1.08


@pytest.mark.long
@pytest.mark.parametrize("warns", [True, False])
def test_the_publish_that_builds_the_app_is_watched(run, warns):
    assert ("pass using=session" in run("one_escape", warns)) is warns


@pytest.mark.long
def test_the_refusal_on_sqlite_does_not_depend_on_the_warnings(run):
    assert "SQLite has one write lock" in run("locked_write", warns=False)


def test_only_a_sure_write_counts():
    writes = ["\n UPDATE a set b = 1", "/* x */ -- y\ndelete from a", "with b as (select 1) insert into a table b"]
    others = ["call report()", "select debit(1)", "explain delete from a", "-- delete\nselect 1", "/* delete", ""]
    others += ["with b as (select 'delete from a' for update) table b"]
    assert [sql for sql in writes + others if is_write(sql)] == writes


def test_a_bulk_insert_is_not_parsed(monkeypatch):
    monkeypatch.delattr("streamfw.orm.escapes.parse_statement")
    values = "(1), " * 10_000
    assert is_write(f"insert into a (updated) values {values} on conflict do update set b = 1")
    assert not is_write(f"with b as (values {values}) table b")
