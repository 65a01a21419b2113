"""Options of single tasks, periodic tasks, and the database of tasks. `with_options/` has the tasks and the cases."""

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.helpers import eventually_blocking

from .projects import Project

pytestmark = pytest.mark.slow

PYTEST = ("-p", "no:django", "-p", "no:streamfw", "--tb=short")
ALIASES = """
from streamfw import Backoff

OURS = "streamfw.integrations.django.tasks.Backend"
TASKS = {
    "default": {"BACKEND": OURS, "QUEUES": ["default", "mail"], "OPTIONS": {"workers": 3}},
    "again": {"BACKEND": OURS, "OPTIONS": {"attempts": 3}},
    "brief": {"BACKEND": OURS, "OPTIONS": {"timeout": 2}},
}
"""
OPTIONS = """
from streamfw.app import stuck_tasks

# On a busy machine, a case releases its overdue task late, and the worker must not be replaced.
stuck_tasks.INTERRUPT_GRACE_SECONDS = 600
TASKS["default"]["OPTIONS"]["tasks"] = {
    "shop.tasks.fail_thrice": {"attempts": 3, "backoff": Backoff(first=0)},
    "shop.tasks.hang": {"timeout": 0.2},
    "shop.tasks.block": {"timeout": 0.2},
    "shop.tasks.account": {"lock": "account-{pk}"},
    "shop.tasks.statement": {"lock": "account-{customer[pk]}"},
    "shop.tasks.refresh": {"unique": True},
    "shop.tasks.rebuild": {"unique": "rebuild", "lock": True},
}
TASKS["default"]["OPTIONS"]["schedules"] = {
    "sales-report": {"task": "shop.tasks.report", "every": 1, "args": ["sales"], "kwargs": {"pages": 2}}
}
TASKS["again"]["OPTIONS"]["tasks"] = {"shop.tasks.fail_once": {"attempts": 1}}
TASKS["brief"]["OPTIONS"]["tasks"] = {"shop.tasks.outlast": {"timeout": None}}
"""
IN_QUEUE = """
for alias in TASKS.values():
    alias["OPTIONS"]["database"] = "queue"
"""
OTHER_FILE = 'DATABASES["queue"] = {"ENGINE": "django.db.backends.sqlite3", "NAME": "queue.sqlite3"}'


def with_options(project: Project) -> Project:
    shutil.copytree(Path(__file__).with_name("with_options"), project.path, dirs_exist_ok=True)
    shutil.copy(Path(__file__).with_name("with_tasks") / "shop/api.py", project.path / "shop")
    project.settings(ALIASES)
    return project


@pytest.mark.long
@pytest.mark.cases("repetition", kind=["postgres", "mysql"])  # another database
@pytest.mark.parametrize("kind", ["sqlite", "postgres", "mysql"])
def test_options_with_two_real_workers_and_no_default_database(
    make_project: Callable[[str], Project], kind: str
) -> None:
    project = with_options(make_project(kind))
    project.settings(f'{OPTIONS}\nDATABASES = {{"default": {{}}, "queue": DATABASES["default"]}}')
    assert "choose the database of the tasks" in project.manage("check", code=1)
    project.settings(IN_QUEUE)
    project.manage("migrate", "--database", "queue")
    with project.running("streamfw", "run") as one, project.running("streamfw", "run") as other:
        project.pytest(*PYTEST, "cases.py")
        eventually_blocking(lambda: _log(project).count("never runs in this process") == 2)
        for worker in one, other:
            worker.terminate()
        assert (one.wait(), other.wait()) == (0, 0)
    assert "WARNING streamfw forgotten (shop/tasks.py" in _log(project)
    assert "(attempt 2 of 3)" in _log(project)
    assert _log(project).count("path=shop.tasks.fail_thrice state=FAILED") == 1


@pytest.mark.long
@pytest.mark.cases("repetition", kind=["postgres", "mysql"])  # another database
@pytest.mark.parametrize("kind", ["sqlite", "postgres", "mysql"])
def test_a_busy_process_leaves_a_unique_task_waiting(make_project: Callable[[str], Project], kind: str) -> None:
    project = with_options(make_project(kind))
    project.settings("""
        TASKS["default"]["OPTIONS"] = {"tasks": {"shop.tasks.refresh": {"unique": True}}}
        STREAMFW = {"subscribers": {"tasks_default": {"prefetch": 10}}}  # by default, the room shrinks after a moment
    """)
    project.manage("migrate")
    handlers = """
        from pathlib import Path
        from streamfw.brokerkit.leases.source import TableSource
        from streamfw.integrations.django import tasks

        async def step(source, *arguments, usual=TableSource._ready_or_wait):
            if source._timing.is_caught_up and source.subscription.name == "tasks.default.default":
                Path("caught-up").touch()
                if not source.pump.has_idle_worker:  # and a claim from before that has ended
                    Path("busy").touch()
            return await usual(source, *arguments)

        TableSource._ready_or_wait = step
        app = tasks.app()
    """
    project.write({"shop/handlers.py": handlers})
    with project.running("streamfw", "run", "shop.handlers:app"):
        project.script("""
            import time
            from shop import tasks

            tasks.wait_for("caught-up")
            tasks.rebuild.enqueue("released")
            tasks.wait_for("rebuilds")
            tasks.wait_for("busy")
            results = [time.sleep(0.03) or tasks.refresh.enqueue(1) for _ in range(12)]
            assert len({result.id for result in results}) == 1
            open("released", "w").close()
        """)
        eventually_blocking(lambda: "path=shop.tasks.refresh state=SUCCESSFUL" in _log(project), deadline=90)


@pytest.mark.long
def test_blocking_tests_cover_the_options_and_fire_periodic_tasks(project: Project) -> None:
    with_options(project).manage("test", "under_tests")


@pytest.mark.long
def test_mistakes(project: Project) -> None:
    with_options(project).settings(OTHER_FILE)
    project.pytest(*PYTEST, "settings_cases.py")


@pytest.mark.long
@pytest.mark.cases("repetition", kind=["postgres", "mysql"])  # another database
@pytest.mark.parametrize("kind", ["sqlite", "postgres", "mysql"])
def test_tasks_that_are_left_in_the_default_database_are_told(
    make_project: Callable[[str], Project], kind: str
) -> None:
    project = with_options(make_project(kind))
    if kind != "sqlite":
        project.manage("migrate")
    project.script("from shop.tasks import echo; echo.enqueue(); echo.enqueue()")
    project.settings(f"{OTHER_FILE}\n{IN_QUEUE}")
    assert "2 still wait in 'default'" in project.manage("migrate", "--database", "queue")
    with project.running("streamfw", "run"):
        eventually_blocking(lambda: "2 still wait in 'default'" in _log(project))


def _log(project: Project) -> str:
    return (project.path / "worker.log").read_text()


@pytest.mark.long
def test_the_advice_on_sqlite_is_about_the_database_of_the_tasks(project: Project) -> None:
    with_options(project).settings(f'TASKS["default"]["OPTIONS"] = {{}}\n{OTHER_FILE}\n{IN_QUEUE}')
    output = project.manage("check")
    assert (output.count("W101"), output.count("'IMMEDIATE'"), output.count("DATABASES['queue']")) == (1, 1, 1)
    project.settings('DATABASES["queue"]["OPTIONS"] = {"transaction_mode": "IMMEDIATE"}')
    assert "W101" not in project.manage("check")
    project.settings('STREAMFW = {"brokers": {"default": {"url": "django://"}}}')
    assert "streamfw.W001" in project.manage("check"), "for the broker in the default database"
