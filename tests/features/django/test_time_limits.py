"""A time limit or a stop ends one task, and costs no other task anything."""

import json
from collections.abc import Callable

import django
import psutil
import pytest

from tests.helpers import eventually_blocking

from .projects import Project
from .test_stuck_tasks import TIME_TO_CLOSE, log, wait_for

pytestmark = pytest.mark.slow

TASKS = """
import fcntl
import os
import re
import sys
import time
from pathlib import Path

import django
from django.db import transaction

from streamfw import DeadLetter
from streamfw.integrations.django.tasks.api import signals

from .models import Order

task = __import__("django.tasks" if django.VERSION >= (6,) else "django_tasks", fromlist=["task"]).task
signals.task_started.connect(lambda task_result, **_: print(f"started {task_result.task.name};"), weak=False)
signals.task_finished.connect(lambda task_result, **_: print(f"finished {task_result.task.name};"), weak=False)


@task
def spins():
    while True:
        pass


@task
async def spins_async():
    while True:
        time.sleep(0.01)


@task
def queries():
    with transaction.atomic():
        Order.objects.create(item="uncommitted")
        while True:
            Order.objects.count()


@task
def backtracks():
    re.match("(a+)+$", "a" * 100 + "b")


@task(queue_name="mail")
def waits_for(text):
    while text not in Path("worker.log").read_text():
        time.sleep(0.05)


@task
def long(name="long"):
    with open(f"{name}.lock", "w") as file:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)  # fails beside an earlier attempt
        if not Path("enough").exists():
            Path(f"{name}.pid").write_text(str(os.getpid()))
            print("sleeping;")
            time.sleep(600)


@task
def long_in_child():
    long.call("child")


@task
def long_in_transaction():
    with transaction.atomic():
        Order.objects.create(item="once")
        long.call()


@task
def order(item):
    Order.objects.create(item=item)


@task(takes_context=True)
def with_context(context, number, *, text):
    if context.attempt == 1:
        raise KeyError("once")
    order.enqueue("from a child")
    return [context.attempt, context.task_result.status, number, text]


@task(**({} if django.VERSION[:2] == (6, 0) else {"run_in": "process"}))
async def parent():
    return os.getppid()


@task
def ends(how):
    if how == "exit":
        sys.exit(3)
    if how == "crash":
        os._exit(3)
    if how == "outcome":
        raise DeadLetter("no")
    if how == "missing":
        Order.objects.get(pk=0)
    return lambda: None
"""
RESULTS = """
import json
from shop import tasks

for id in {ids!r}:
    result = tasks.order.get_backend().get_result(id)
    errors = [error.exception_class_path.rpartition(".")[2] for error in result.errors]
    print(json.dumps([result.status, errors, result.return_value if result.status == "SUCCESSFUL" else None]))
"""
TIMED_OUT = ["FAILED", ["TimeoutError"], None]
DONE = ["SUCCESSFUL", [], None]
IN_CHILD = {"run_in": "process"}


def prepared(project: Project, calls: str, workers: int = 1, **options: dict[str, object]) -> list[str]:
    """Migrate, give tasks their options, and return the ids of `calls`."""
    tasks = {f"shop.tasks.{name}": own for name, own in options.items()}
    project.settings(f"""
        from streamfw import Backoff

        TASKS = {{"default": {{"BACKEND": "streamfw.integrations.django.tasks.Backend"}}}}
        TASKS["default"]["QUEUES"] = ["default", "mail"]
        TASKS["default"]["OPTIONS"] = {{"workers": {workers}, "backoff": Backoff(first=0), "tasks": {tasks!r}}}
        STREAMFW = {{"drain_timeout": 1}}
    """)
    project.settings(TIME_TO_CLOSE)
    project.write({"shop/tasks.py": TASKS})
    return project.script(
        "from django.core.management import call_command\nfrom shop.tasks import *\n"
        "call_command('migrate', run_syncdb=True, verbosity=0)\n"
        f"for result in [{calls}]: print(result.id)"
    ).split()


def results(project: Project, ids: list[str]) -> list[list[object]]:
    return [json.loads(line) for line in project.script(RESULTS.format(ids=ids)).splitlines()]


def run_until(project: Project, text: str, count: int = 1) -> int:
    """Run a worker, stop it when its log has `text`, and return its process id."""
    with project.running("streamfw", "run") as worker:
        wait_for(project, text, count)
        worker.terminate()
        assert worker.wait() == 0, log(project)
    return worker.pid


@pytest.mark.long
@pytest.mark.cases("repetition", kind=["postgres", "mysql"])
@pytest.mark.parametrize("kind", ["sqlite", "postgres", "mysql"])
def test_an_overdue_task_ends_in_its_thread(make_project: Callable[[str], Project], kind: str) -> None:
    project = make_project(kind)
    calls = "waits_for.enqueue('finished order'), spins.enqueue(), spins_async.enqueue(), queries.enqueue()"
    limits = {name: {"timeout": 0.5} for name in ("spins", "spins_async", "queries")}
    ids = prepared(project, f"{calls}, order.enqueue('next')", **limits)
    with project.running("streamfw", "run", "--until-empty") as worker:
        eventually_blocking(lambda: worker.poll() is not None or "is stuck" in log(project), deadline=90)
    assert "is stuck" not in log(project), log(project)
    assert results(project, ids) == [DONE, TIMED_OUT, TIMED_OUT, TIMED_OUT, DONE]
    assert log(project).count("started waits_for;") == 1
    assert project.sql("select item from shop_order") == [("next",)]


@pytest.mark.cases("repetition", kind=["postgres", "mysql"])
@pytest.mark.parametrize("kind", ["sqlite", "postgres", "mysql"])
def test_a_time_limit_kills_only_the_child(make_project: Callable[[str], Project], kind: str) -> None:
    project = make_project(kind)
    calls = "waits_for.enqueue('finished order'), backtracks.enqueue(), queries.enqueue(), order.enqueue('next')"
    limited = IN_CHILD | {"timeout": 0.5}
    ids = prepared(project, calls, backtracks=limited, queries=limited, waits_for=IN_CHILD)
    run_until(project, "finished waits_for;")
    assert results(project, ids) == [DONE, TIMED_OUT, TIMED_OUT, DONE], log(project)
    assert log(project).count("started waits_for;") == log(project).count("finished backtracks;") == 1
    assert "cannot be stopped" not in log(project)
    assert project.sql("select item from shop_order") == [("next",)]


@pytest.mark.long
def test_a_task_in_a_child_ends_as_in_a_thread(project: Project) -> None:
    endings = "*map(ends.enqueue, ['exit', 'missing', 'no JSON', 'outcome', 'crash'])"
    twice = IN_CHILD | {"attempts": 2}
    without_decorator = IN_CHILD if django.VERSION[:2] == (6, 0) else {}  # its decorator takes no options
    calls = f"with_context.enqueue(1, text='a'), parent.enqueue(), {endings}"
    ids = prepared(project, calls, with_context=twice, parent=without_decorator, ends=twice)
    worker = run_until(project, "finished ", 8)
    assert results(project, ids) == [
        ["SUCCESSFUL", ["KeyError"], [2, "RUNNING", 1, "a"]],
        ["SUCCESSFUL", [], worker],
        ["FAILED", ["SystemExit"] * 2, None],
        ["FAILED", ["ObjectDoesNotExist"] * 2, None],
        ["FAILED", ["TypeError"], None],
        ["FAILED", ["DeadLetter"], None],
        ["FAILED", ["WorkerDied"] * 2, None],
    ], log(project)
    assert log(project).count("started with_context;") == 2
    assert project.sql("select item from shop_order") == [("from a child",)]


@pytest.mark.long
def test_a_cancellation_kills_the_child(project: Project) -> None:
    ids = prepared(project, "long.enqueue()", long=IN_CHILD)
    with project.running("streamfw", "run", "--until-empty") as worker:
        wait_for(project, "sleeping;")
        project.manage("streamfw", "jobs", "cancel", ids[0])
        wait_for(project, "finished long;")
        assert not psutil.pid_exists(int((project.path / "long.pid").read_text()))
        assert worker.wait() == 0
    assert results(project, ids) == [["FAILED", ["JobFailed"], None]]


@pytest.mark.long
def test_tests_get_no_child_and_a_wrong_place_is_refused(project: Project) -> None:
    prepared(project, "", order=IN_CHILD | {"timeout": 60})
    tests = """
        from django.test import TestCase
        from shop.tasks import Order, order
        from streamfw.testing import SyncTestApp

        class Orders(TestCase):
            def test_order(self):
                with SyncTestApp() as tb:
                    order.enqueue("book")
                    tb.settle()
                assert Order.objects.get().item == "book"
    """
    project.write({"shop/tests.py": tests})
    assert "Ran 1 test" in project.manage("test")
    project.settings('TASKS["default"]["OPTIONS"]["tasks"]["shop.tasks.order"]["run_in"] = "child"')
    assert 'neither "thread" nor "process"' in project.manage("check", code=1)


@pytest.mark.long
def test_three_deploys_use_no_attempt(project: Project) -> None:
    ids = prepared(project, "long.enqueue(), long_in_child.enqueue()", workers=2, long_in_child=IN_CHILD)
    for deploy in 1, 2, 3:
        run_until(project, "sleeping;", 2 * deploy)
    (project.path / "enough").touch()
    run_until(project, "finished ", 2)
    assert results(project, ids) == [DONE, DONE], log(project)
    assert project.sql("select attempt from streamfw_job where state = 'done'") == [(1,), (1,)]


@pytest.mark.long
@pytest.mark.cases("repetition", kind=["postgres", "mysql"])
@pytest.mark.parametrize("kind", ["sqlite", "postgres", "mysql"])
def test_a_stop_in_a_transaction_uses_no_attempt(make_project: Callable[[str], Project], kind: str) -> None:
    project = make_project(kind)
    ids = prepared(project, "long_in_transaction.enqueue()")
    with project.running("streamfw", "run") as old:
        wait_for(project, "sleeping;")
        (project.path / "enough").touch()
        with project.running("streamfw", "run") as new:
            old.terminate()
            assert old.wait() == 0, log(project)
            wait_for(project, "finished ")
            new.terminate()
            new.wait()
    assert results(project, ids) == [DONE], log(project)
    assert project.sql("select item from shop_order") == [("once",)]


@pytest.mark.long
def test_a_stop_of_a_paused_queue_uses_no_attempt(project: Project) -> None:
    ids = prepared(project, "long.enqueue()")
    with project.running("streamfw", "run", "--only", "tasks_default") as worker:
        wait_for(project, "sleeping;")
        project.manage("streamfw", "pause", "tasks.default.default")
        wait_for(project, "paused in all processes")
        worker.terminate()
        assert worker.wait() == 0, log(project)
    assert results(project, ids) == [["READY", [], None]]


@pytest.mark.long
def test_a_stop_after_a_pause_of_one_process_uses_no_attempt(project: Project) -> None:
    ids = prepared(project, "long.enqueue()")
    handlers = """
        from pathlib import Path
        from streamfw import every
        from streamfw.integrations.django import tasks

        @every(seconds=1)
        async def pause() -> None:
            if Path("long.pid").exists():
                await app.pause("tasks_default")
                print("the pause has returned;")

        app = tasks.app(pause, name="default")
    """
    project.write({"shop/handlers.py": handlers})
    with project.running("streamfw", "run", "shop.handlers:app") as worker:
        wait_for(project, "the pause has returned;")
        worker.terminate()
        assert worker.wait() == 0, log(project)
    assert results(project, ids) == [["READY", [], None]]
