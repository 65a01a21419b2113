"""The backend for Django's tasks. `with_tasks/` has a project's tasks, and the cases that run beside its worker."""

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.helpers import eventually_blocking

from .projects import Project

pytestmark = pytest.mark.slow

TASKS = """
from streamfw import Backoff

OURS = "streamfw.integrations.django.tasks.Backend"
IMMEDIATE = f"{'django.tasks' if __import__('django').VERSION >= (6,) else 'django_tasks'}.backends.immediate"
TASKS = {
    "default": {"BACKEND": OURS, "QUEUES": ["default", "mail", "Mail", "mail.dead", "dead", "é *#/\\n'"]},
    "again": {"BACKEND": OURS, "QUEUES": [], "OPTIONS": {"attempts": 3, "workers": 2, "backoff": Backoff(first=0)}},
    "brief": {"BACKEND": OURS, "OPTIONS": {"timeout": 0.3}},
    "immediate": {"BACKEND": f"{IMMEDIATE}.ImmediateBackend"},
}
"""
TOO_EARLY = """
from shop.tasks import echo
from streamfw import StreamError

for call in echo.enqueue, lambda: echo.get_result("1"):
    try:
        call()
    except StreamError as error:
        print(error)
"""


def with_tasks(project: Project) -> Project:
    shutil.copytree(Path(__file__).with_name("with_tasks"), project.path, dirs_exist_ok=True)
    project.settings(TASKS)
    return project


@pytest.mark.cases("repetition", kind=["sqlite", "mysql"])  # another database
@pytest.mark.parametrize("kind", ["sqlite", "postgres", "mysql"])
def test_tasks_with_a_real_worker(make_project: Callable[[str], Project], kind: str) -> None:
    project = with_tasks(make_project(kind))
    with (project.path / "shop/tasks.py").open("a") as tasks:  # so that an unknown task fails at once
        tasks.write("\nfrom streamfw.integrations.django.tasks import waiting\nwaiting._MAX_WAIT_SECONDS = 0\n")
    project.settings(
        'DEBUG = True; STREAMFW = {"drain_timeout": 0.2, "brokers": {"default": {"url": "django://?lease=3"}}}'
    )
    if kind == "postgres":  # the others create their tables when they are first used
        assert project.script(TOO_EARLY).count("manage.py migrate") == 2
    project.manage("migrate", "--run-syncdb")
    with project.running("streamfw", "run", "--supervise") as worker:
        project.pytest("-p", "no:django", "-p", "no:streamfw", "--tb=short", "--durations=5", "cases.py")
        worker.terminate()
        assert worker.wait() == 0
    log = _log(project)
    assert "the receiver is broken" in log
    assert (project.path / "drained").exists()
    assert log.count("path=shop.tasks.for_ever state=FAILED") == 2  # by a timeout and a cancellation, not by the drain
    assert log.count("SIGKILL") == 1
    assert log.count("path=library.tasks.index state=SUCCESSFUL") == 1


@pytest.mark.long
def test_blocking_tests_run_tasks_and_leave_the_database_alone(project: Project) -> None:
    with_tasks(project).settings('DATABASES["default"]["TEST"] = {"NAME": "test.sqlite3"}')
    project.manage("test", "under_tests")
    assert not (project.path / "db.sqlite3").exists()


@pytest.mark.long
def test_settings_and_their_mistakes(project: Project) -> None:
    with_tasks(project).pytest("-p", "no:django", "-p", "no:streamfw", "--tb=short", "settings_cases.py")


@pytest.mark.long
def test_commands_find_the_tasks_beside_another_default_broker(project: Project) -> None:
    with_tasks(project).settings('STREAMFW = {"brokers": {"default": {"url": "sqlite:///other.db"}}}')
    project.manage("migrate")
    enqueue = "from shop.tasks import echo; print(echo.enqueue().id, echo.using(queue_name='mail').enqueue().id)"
    left, chosen = project.script(enqueue).split()
    with project.running("streamfw", "run", "--reload", "--only", "tasks_mail"):
        eventually_blocking(lambda: f"{chosen} path=shop.tasks.echo state=SUC" in _log(project))
    assert left not in _log(project)
    assert f"{left}: waiting" in project.manage("streamfw", "jobs", "show", left, "--settings", "settings")
    assert "tasks.default.default" in project.manage("streamfw", "status", env={"COLUMNS": "200"})
    assert "tasks_again_default" in project.manage("streamfw", "check", env={"COLUMNS": "200"})


def _log(project: Project) -> str:
    return (project.path / "worker.log").read_text()
