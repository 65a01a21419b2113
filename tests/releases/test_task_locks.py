"""The locks of Django's tasks in real processes: beside a supported release, and through a kill."""

import json

import msgspec
import pytest

from streamfw.administration.depths import Depth
from streamfw.administration.findings import finding_of
from streamfw.observe.diagnosis import Diagnosis
from tests.features.django.conftest import make_project  # noqa: F401, a fixture
from tests.features.django.test_task_options import with_options
from tests.helpers import eventually_blocking

from .conftest import repetition, since

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(300),
    pytest.mark.parametrize("kind", ["sqlite", repetition("postgres"), repetition("mysql")]),
]

SETTINGS = """
TASKS = {"default": TASKS["default"]}
TASKS["default"]["OPTIONS"]["tasks"] = {"shop.tasks.work": {"lock": True}}
"""
SHORT_LEASES = """
try:
    from streamfw.features.limits import reservations  # its place until 0.10
except ImportError:
    from streamfw.engine.limits import reservations

reservations.LEASE = 3
STREAMFW = {"brokers": {"default": {"url": "django://", "lease": 3}}}
"""
TASKS = """
import os
import time

from shop.api import task


def note(text):
    with open("log", "a") as log:
        log.write(f"{text}\\n")


@task(takes_context=True)
def work(context, name):
    note(f"begin {name} {context.attempt}")
    time.sleep(0.02)
    while not os.path.exists("free"):
        time.sleep(0.02)
    note("end")


@task
def plain():
    note("plain")
"""


@pytest.fixture
def project(make_project, kind):  # noqa: F811
    project = with_options(make_project(kind))
    project.settings(SETTINGS)
    project.write({"shop/tasks.py": TASKS, "log": ""})
    project.manage("migrate")
    return project


def log_of(project):
    return (project.path / "log").read_text().splitlines()


def enqueue(project, *queues):
    project.script(f"""
        from shop.tasks import plain, work

        for queue in {queues}:
            for number in range(10):
                work.using(queue_name=queue).enqueue(number)
            plain.using(queue_name=queue).enqueue()
    """)


@pytest.mark.parametrize("holder", ["old", repetition("new")])
def test_an_old_and_a_new_process_keep_a_lock_together(release, project, holder):
    first, second = (release.variables, {}) if holder == "old" else ({}, release.variables)
    enqueue(project, "default", "mail")
    with project.running("streamfw", "run", "--only", "tasks_default", env=first):
        eventually_blocking(lambda: len(log_of(project)) == 2, 120)
        with project.running("streamfw", "run", env=second):
            eventually_blocking(lambda: log_of(project).count("plain") == 2, 120)
            (project.path / "free").touch()
            eventually_blocking(lambda: log_of(project).count("end") == 20, 120)
    assert [line.split()[0] for line in log_of(project) if line != "plain"] == ["begin", "end"] * 20


@pytest.mark.long
@since("e040d05c")
def test_tasks_that_waited_in_a_killed_release_run_with_their_first_attempt(release, project):
    project.settings(SHORT_LEASES)
    program = "from shop.tasks import *; [work.enqueue(number) for number in range(10)]; plain.enqueue()"
    release.then("manage.py", "shell", "-c", program, cwd=project.path, DJANGO_SETTINGS_MODULE="settings")
    with project.running("streamfw", "run", env=release.variables):
        eventually_blocking(lambda: len(log_of(project)) == 2, 120)
    (project.path / "free").touch()
    project.manage("streamfw", "run", "--until-empty")
    assert {f"begin {number} 1" for number in range(10)} <= set(log_of(project))
    assert log_of(project).count("end") == 10


def test_waiters_are_shown_and_a_kill_costs_them_no_attempt(project):
    project.settings(SHORT_LEASES)
    enqueue(project, "default")
    with project.running("streamfw", "run"):
        eventually_blocking(lambda: len(log_of(project)) == 2, 120)
        rows = json.loads(project.manage("streamfw", "status", "--json"))
    (project.path / "free").touch()
    project.manage("streamfw", "run", "--until-empty")
    assert {f"begin {number} 1" for number in range(10)} <= set(log_of(project))

    (row,) = [row for row in rows if row["name"] == "tasks.default.default"]
    assert (row["waiting"], row["in_work"]) == (9, 1)
    limit = project.script("from streamfw.integrations.django.tasks import worker; print(worker._TASK_LOCK_LIMIT)")
    depth = msgspec.convert(row | {"limit": limit}, Depth)  # as the dashboard knows it from the app
    finding = finding_of(depth, Diagnosis(row["state"], ""), lambda *words: "", late_seconds=0.0)
    assert finding.reason.startswith("9 messages waiting, the oldest for")
    assert "wait for a lock" in finding.reason
