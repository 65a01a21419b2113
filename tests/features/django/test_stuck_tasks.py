"""A task that is stuck in its thread fails at its timeout, and its process is replaced."""

import json
import re
from collections.abc import Callable
from contextlib import suppress

import psutil
import pytest

from tests.helpers import eventually_blocking

from .projects import Project

pytestmark = pytest.mark.slow

SETTINGS = """
from streamfw import Backoff

OURS = "streamfw.integrations.django.tasks.Backend"
TASKS = {
    "default": {"BACKEND": OURS, "OPTIONS": {"timeout": 1}},
    "again": {"BACKEND": OURS, "OPTIONS": {"timeout": 1, "workers": 3, "attempts": 2, "backoff": Backoff(first=0)}},
    "calm": {"BACKEND": OURS},
}
"""
# A test of an orderly end must not depend on how fast the machine closes the app. A hang still fails the test.
TIME_TO_CLOSE = """
from streamfw.app import stuck_tasks

stuck_tasks.EXIT_TIMEOUT_SECONDS = 60.0
"""
TASKS = """
import fcntl
import os
import socket
import subprocess
import time
from pathlib import Path

import django
from django.db import transaction

from .models import Order

task = __import__("django.tasks" if django.VERSION >= (6,) else "django_tasks", fromlist=["task"]).task


def hang():
    ours, theirs = socket.socketpair()
    ours.recv(1)


@task
def stuck():
    hang()


@task
async def blocks():
    hang()


@task
def in_a_program():
    subprocess.run(["sh", "-c", "echo $$ > program; exec sleep 600"])


@task
def in_a_transaction():
    Order.objects.bulk_create([Order(item="before") for _ in range(3)])
    with transaction.atomic():
        for order in Order.objects.iterator(chunk_size=1):
            Order.objects.update(item="uncommitted")
            hang()


@task(backend="again")
def alone():
    with open("alone", "w") as file:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)  # fails beside an earlier attempt
        hang()


@task(backend="calm")
def afterwards():
    with open("alone", "w") as file:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)


@task(backend="calm")
def long():
    if not Path("long").exists():
        Path("long").touch()
        hang()


@task(backend="calm")
def until_the_drain():
    while "is stuck" not in Path("worker.log").read_text():
        time.sleep(0.05)
    Order.objects.update(shipped=True)  # the stuck task has locked these rows


@task(backend="calm")
def pid():
    return os.getpid()
"""
RESULTS = """
import json
from shop import tasks

for alias, id in {ids!r}:
    result = tasks.pid.using(backend=alias).get_backend().get_result(id)
    errors = [error.exception_class_path.rpartition(".")[2] for error in result.errors]
    print(json.dumps([result.status, errors, "".join(error.traceback for error in result.errors)]))
"""
Ids = list[tuple[str, str]]


def prepared(project: Project, *tasks: str) -> Ids:
    """Migrate, and enqueue these tasks."""
    project.settings(SETTINGS)
    project.write({"shop/tasks.py": TASKS})
    output = project.script(
        "from django.core.management import call_command\nfrom shop.tasks import *\n"
        "call_command('migrate', run_syncdb=True, verbosity=0)\n"
        f"for one in [{', '.join(tasks)}]: print(one.backend, one.enqueue().id)"
    )
    return [(line.split()[0], line.split()[1]) for line in output.splitlines()]


def results(project: Project, ids: Ids) -> list[tuple[str, list[str]]]:
    rows = [json.loads(line) for line in project.script(RESULTS.format(ids=ids)).splitlines()]
    assert all("ended with its process" in text for _, errors, text in rows if "TimeoutError" in errors), rows
    return [(status, errors) for status, errors, _ in rows]


def log(project: Project) -> str:
    return (project.path / "worker.log").read_text()


def wait_for(project: Project, text: str, count: int = 1) -> None:
    try:
        eventually_blocking(lambda: log(project).count(text) >= count, deadline=90)
    except AssertionError:
        raise AssertionError(f"{text!r} is not {count} times in:\n{log(project)}") from None


TIMED_OUT, DONE = ("FAILED", ["TimeoutError"]), ("SUCCESSFUL", [])


@pytest.mark.long
@pytest.mark.cases("repetition", kind=["postgres", "mysql"])  # another database
@pytest.mark.parametrize("kind", ["sqlite", "postgres", "mysql"])
def test_the_default_command_goes_on(make_project: Callable[[str], Project], kind: str) -> None:
    project = make_project(kind)
    ids = prepared(project, "in_a_transaction", "stuck", "until_the_drain")
    project.settings(TIME_TO_CLOSE)
    with project.running("streamfw", "run") as worker:
        wait_for(project, "is stuck", 2)
        worker.terminate()  # during or after the second replacement
        assert worker.wait() in (0, -15), log(project)
    assert results(project, ids) == [TIMED_OUT, TIMED_OUT, DONE], log(project)
    assert project.sql("select distinct item from shop_order") == [("before",)]
    assert "path=shop.tasks.in_a_transaction state=FAILED" in log(project)
    assert log(project).count("path=shop.tasks.until_the_drain state=RUNNING") == 1
    assert 'run_in="process"' in log(project)
    assert "cannot be ended" not in log(project)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["sqlite", "postgres", "mysql"])
def test_a_retry_never_runs_beside_its_earlier_attempt(make_project: Callable[[str], Project], kind: str) -> None:
    project = make_project(kind)
    ids = prepared(project, "alone")
    with project.running("streamfw", "run", "--workers", "2") as parent:
        wait_for(project, "had a stuck task", 2)
        eventually_blocking(lambda: results(project, ids)[0][0] == "FAILED")
        assert parent.poll() is None
    assert results(project, ids) == [("FAILED", ["TimeoutError"] * 2)], log(project)


@pytest.mark.long
@pytest.mark.repetition  # other ways to run
@pytest.mark.parametrize("way", ["--supervise", "--reload", "app.run()"])
def test_other_ways_to_run(project: Project, way: str) -> None:
    project.settings('STREAMFW = {"drain_timeout": 1}')
    ids = prepared(project, "blocks", "in_a_program", "long")
    project.settings(TIME_TO_CLOSE)
    if way == "app.run()":
        text = "import django\ndjango.setup()\nfrom streamfw.integrations.django import tasks\ntasks.app().run()"
        project.write({"manage.py": text})
    with project.running("streamfw", "run", way, "--only", "tasks_default", "--only", "tasks_calm_default") as worker:
        wait_for(project, " runs with ", 3)
        wait_for(project, "path=shop.tasks.long state=SUCCESSFUL")
        # That line is logged before the result is stored, and the drain lasts only a second.
        eventually_blocking(lambda: project.sql("select 1 from streamfw_job where state = 'done'"))
        worker.terminate()
        assert worker.wait() == 0, log(project)
    assert results(project, ids) == [TIMED_OUT, TIMED_OUT, DONE], log(project)
    program = int((project.path / "program").read_text())
    with suppress(psutil.NoSuchProcess):
        assert psutil.Process(program).status() == psutil.STATUS_ZOMBIE


@pytest.mark.long
def test_after_sigterm_the_timeout_is_stored_and_nothing_starts_again(project: Project) -> None:
    ids = prepared(project, "stuck", "until_the_drain")
    project.settings(TIME_TO_CLOSE)
    project.write({"shop/tasks.py": TASKS.replace("def stuck():", "def stuck():\n    os.kill(os.getpid(), 15)")})
    with project.running("streamfw", "run", "--only", "tasks_default") as worker:
        assert worker.wait() == 0, log(project)
    assert results(project, ids) == [TIMED_OUT, ("READY", [])]
    assert log(project).count(" runs with ") == 1


@pytest.mark.long
def test_an_ordinary_handler_is_waited_for(project: Project) -> None:
    prepared(project, "pid")
    handlers = """
        import time
        from streamfw import subscriber
        from streamfw.app import stuck_tasks
        from streamfw.integrations.django import tasks

        stuck_tasks.INTERRUPT_GRACE_SECONDS = 0.0

        @subscriber("orders", timeout=0.1, attempts=1)
        def ship(order: int) -> None:
            time.sleep(2)

        app = tasks.app(ship, name="default")
    """
    project.write({"shop/handlers.py": handlers})
    project.manage("streamfw", "publish", "orders", "1", "--app", "shop.handlers:app")
    with project.running("streamfw", "run", "shop.handlers:app"):
        wait_for(project, "goes to orders.dead")
    assert "is stuck" not in log(project)


@pytest.mark.long
@pytest.mark.repetition  # it waits for a timeout, and for the end of a lock
@pytest.mark.parametrize("kind", ["sqlite", "postgres", "mysql"])
def test_a_lock_lasts_until_the_process_has_ended(make_project: Callable[[str], Project], kind: str) -> None:
    project = make_project(kind)
    prepared(project)
    project.settings("""
        TASKS["again"]["OPTIONS"]["tasks"] = {"shop.tasks.alone": {"lock": "file", "attempts": 1}}
        TASKS["calm"]["OPTIONS"] = {"tasks": {"shop.tasks.afterwards": {"lock": "file"}}}
    """)
    handlers = """
        import asyncio
        from contextlib import asynccontextmanager
        from streamfw.integrations.django import tasks

        @asynccontextmanager
        async def slow_to_close(app):
            yield
            await asyncio.sleep(600)

        app = tasks.app(lifespan=slow_to_close)
    """
    project.write({"shop/handlers.py": handlers})
    project.script("from shop.tasks import alone; alone.enqueue()")
    run = "streamfw", "run", "shop.handlers:app", "--only"
    with project.running(*run, "tasks_again_default"), project.running(*run, "tasks_calm_default"):
        eventually_blocking((project.path / "alone").exists, deadline=90)
        project.script("from shop.tasks import afterwards; afterwards.enqueue()")
        wait_for(project, "is stuck")
        eventually_blocking(lambda: re.search("afterwards state=[SF]", log(project)), deadline=90)
    assert "afterwards state=SUCCESSFUL" in log(project), log(project)
    assert "the app has not closed in 5 s after a stuck task" in log(project)


@pytest.mark.long
def test_a_process_under_a_profiler_is_replaced(make_project: Callable[[str], Project]) -> None:
    project = make_project("sqlite")
    ids = prepared(project, "stuck")
    project.settings(TIME_TO_CLOSE)
    project.settings("import cProfile; cProfile.Profile().enable()")
    with project.running("streamfw", "run"):
        wait_for(project, "path=shop.tasks.stuck state=FAILED")
        project.script("from shop.tasks import pid; pid.enqueue()")
        wait_for(project, "path=shop.tasks.pid state=SUCCESSFUL")
    assert results(project, ids) == [TIMED_OUT], log(project)
