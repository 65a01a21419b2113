"""A worker and `streamfw check` say what Django's checks say, and take the options of Django's commands."""

from collections.abc import Callable

import pytest

from tests.helpers import eventually_blocking

from .projects import Project
from .test_deploys import TASKS, USES_TASKS

pytestmark = pytest.mark.slow

TOUCH = "from django_tasks import task\n@task\ndef touch(): open('ran', 'w').close()"
SKIPPED = "vendor.tasks cannot be imported, so workers run without it: ModuleNotFoundError: No module named 'absent'"


@pytest.mark.long
def test_a_worker_runs_without_a_foreign_module(project: Project) -> None:
    project.settings(f"{TASKS}\nINSTALLED_APPS.insert(0, 'vendor')")
    project.write({"vendor/tasks.py": "import absent", "shop/tasks.py": TOUCH})
    assert SKIPPED in project.manage("streamfw", "check")
    project.script("from shop.tasks import touch; touch.enqueue()")
    with project.running("streamfw", "run", "--skip-checks", "--no-color", "-v", "0"):
        eventually_blocking((project.path / "ran").exists)
    log = (project.path / "worker.log").read_text()
    assert SKIPPED in log
    assert "INFO streamfw" not in log


@pytest.mark.long
@pytest.mark.cases("repetition", module=["urls"])  # the same path
@pytest.mark.parametrize("module", ["tasks", "urls"])
def test_a_worker_refuses_a_broken_project(project: Project, module: str) -> None:
    project.settings(TASKS)
    project.write({f"shop/{module}.py": f"{USES_TASKS}import absent"})
    for command in "check", "run":
        output = project.manage("streamfw", command, code=1)
        assert f"shop.{module} cannot be imported, so no worker can start" in output


@pytest.mark.long
@pytest.mark.cases("repetition", kind=["postgres", "mysql"])  # another database
@pytest.mark.parametrize("kind", ["sqlite", "postgres", "mysql"])
def test_a_periodic_task_runs_without_autocommit(make_project: Callable[[str], Project], kind: str) -> None:
    project = make_project(kind)
    project.settings(TASKS)
    project.write({"shop/tasks.py": TOUCH})
    project.manage("migrate")
    project.settings("""
        DATABASES["default"]["AUTOCOMMIT"] = False
        TASKS["default"]["OPTIONS"] = {"schedules": {"often": {"task": "shop.tasks.touch", "every": 1}}}
    """)
    with project.running("streamfw", "run"):
        eventually_blocking((project.path / "ran").exists)
