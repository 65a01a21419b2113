"""Commands name Django's tasks, also those that 0.5.0 has stored."""

import json
import re
import shutil

import pytest

from tests.features.django.conftest import make_project
from tests.features.django.test_admin import TASKS, WITH_ADMIN
from tests.helpers import eventually_blocking

from .conftest import only

pytestmark = [pytest.mark.slow, pytest.mark.long]

__all__ = ["make_project"]

ENQUEUE = """
from datetime import timedelta
from django.utils import timezone
from shop import tasks

tasks.привет.enqueue()
tasks.charge.enqueue("no money")
for one in tasks.send_all, tasks.send:
    one.using(run_after=timezone.now() + timedelta(days=1)).enqueue()
"""
COMMANDS = """
import contextlib, io, json
from django.core.management import ManagementUtility

def said(line):
    with contextlib.redirect_stdout(io.StringIO()) as output, contextlib.suppress(SystemExit):
        ManagementUtility(["manage.py", "streamfw", *line.split()]).execute()
    return output.getvalue()

print(json.dumps([said(line) for line in %r]))
"""


@only("d5b3f259")
@pytest.mark.cases("repetition", kind=["postgres", "mysql"])  # another database
@pytest.mark.parametrize("kind", ["sqlite", "postgres", "mysql"])
def test_commands_name_the_tasks_of_both_releases(release, make_project, kind):
    project = make_project(kind)
    old = release.variables
    shutil.copy(WITH_ADMIN / "shop/tasks.py", project.path / "shop")
    project.settings(TASKS)
    table = "streamfw.job" if kind == "postgres" else "streamfw_job"

    def have_ended(count):
        return project.sql(f"select count(*) from {table} where state in ('done', 'dead')") == [(count,)]

    def work_until_ended(count, variables):
        with project.running("streamfw", "run", env=variables) as worker:
            eventually_blocking(lambda: have_ended(count), deadline=120)
            worker.terminate()  # it stores a task's record first, and then its dead letter
            assert worker.wait() == 0

    project.manage("migrate", "--run-syncdb", env=old)
    project.script(ENQUEUE, env=old)
    work_until_ended(2, old)
    project.script(ENQUEUE, env=old)
    project.manage("migrate")
    project.script(ENQUEUE)
    work_until_ended(6, {})
    lines = [
        "jobs list",
        "jobs list --name shop.tasks.привет --json",
        "jobs list --task shop.tasks.send --state waiting --json",
        "jobs list --name tasks.default.default --json",
        "dlq list tasks.default.default.dead --task shop.tasks.charge",
        "dlq list tasks.default.default.dead --task shop.tasks.charg --json",
        "peek tasks.default.default --task shop.tasks.send --json",
        "peek tasks.default.default --limit 1",
    ]
    how_far, outputs = project.script(COMMANDS % lines, env={"COLUMNS": "200"}).splitlines()
    assert "3" in how_far  # The search of `peek` says on stderr how far it has read.
    every, greeted, sent, queued, letters, no_letters, waiting, first = json.loads(outputs)
    assert (every.count("shop.tasks."), every.count("tasks.default")) == (12, 0)
    assert [one["task"] for one in json.loads(greeted)["jobs"]] == ["shop.tasks.привет"] * 3
    assert [one["task"] for one in json.loads(sent)["jobs"]] == ["shop.tasks.send"] * 3
    assert [one["name"] for one in json.loads(queued)["jobs"]] == ["tasks.default.default"] * 12
    assert (letters.count("shop.tasks.charge"), json.loads(no_letters)) == (3, [])
    assert [one["task"] for one in json.loads(waiting)] == ["shop.tasks.send"] * 3
    assert re.search(r"task +shop.tasks.send", first)
