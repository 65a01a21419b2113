"""The hour for which a call waits for a worker that has its task. The test moves the stored times."""

import json

import pytest

from tests.programs.conftest import project as project
from tests.programs.conftest import sqlite as sqlite
from tests.programs.test_rolling_deploy import DJANGO, SQLITE, WAITING, results, set_up


@pytest.mark.long
def test_a_task_that_no_worker_has_fails_an_hour_after_its_first_try(project, sqlite):
    def let_pass(seconds):
        for id, stored in sqlite.execute("select id, history from streamfw_job where history is not null").fetchall():
            history = [run | {"started": run["started"] - seconds} for run in json.loads(stored)]
            sqlite.execute("update streamfw_job set history = ? where id = ?", (json.dumps(history).encode(), id))
        sqlite.execute("update streamfw_message set due = 0 where due is not null")
        project.run(*DJANGO, "streamfw", "run", "--until-empty", RELEASE="old")
        return results(project, ids)

    project.use_broker("django://")
    set_up(project, SQLITE)
    ids = project.run("python", "web.py", "enqueue").split()
    assert let_pass(0) == WAITING
    assert let_pass(3000) == WAITING
    assert let_pass(600) == ["FAILED 1 True ['UnknownTask'] None"] * 3

    project.run(*DJANGO, "streamfw", "dlq", "requeue", "tasks.default.default.dead", "--all")
    assert let_pass(0) == ["READY 1 True ['UnknownTask'] None"] * 3


@pytest.mark.slow
def test_a_waiting_call_stores_nothing_that_0_11_0_takes_for_an_error_or_an_attempt(project, sqlite):
    project.use_broker("django://")
    set_up(project, SQLITE)
    project.run("python", "web.py", "render")
    project.run(*DJANGO, "streamfw", "run", "--until-empty", RELEASE="old")
    ((stored,),) = sqlite.execute("select history from streamfw_job where history is not null").fetchall()
    assert {(run.get("error_class"), run["counted"]) for run in json.loads(stored)} == {(None, False)}
