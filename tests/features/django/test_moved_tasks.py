"""A waiting call follows its task to a new name, and no message reaches anything else."""

from collections.abc import Callable

import pytest

from tests.helpers import eventually_blocking

from .projects import Project

TASKS = 'TASKS = {"default": {"BACKEND": "streamfw.integrations.django.tasks.Backend"}}'
API = """
import django

if django.VERSION >= (6,):
    from django.tasks import default_task_backend, task
else:
    from django_tasks import default_task_backend, task
"""
OLD = "from shop.api import task\n@task\ndef old(): return 'stale'\n"
NEW = "from shop.api import task\n@task\ndef new(): return 'moved'\n"
EFFECT = "open('effect', 'w')\n"
# The modules in which the task was, with their new text.
MOVES = {
    "shop/tasks.py": "from shop.fresh import new\nold = new\n",
    "shop/views.py": "from .fresh import new as old\n",
    "shop/copied.py": "from .fresh import new\nold = new.using(priority=3).using(priority=4)\n",
    "shop/dotted.py": "import shop.unseen.deep\nold: object = shop.unseen.deep.new\n",
    "shop/package/__init__.py": "from .inner import *\n",
    "shop/outside.py": "from library import work\nold = work.new\n",
    "shop/optional.py": "try:\n    from absent import old\nexcept ImportError:\n    from .views import old\n",
    "shop/wrapped.py": "from .wrapping import deliver as old\n",
    "shop/script.py": f"from .fresh import new as old\n{EFFECT}",
}
OTHERS = {
    "shop/fresh.py": NEW,
    "shop/unseen/deep.py": NEW,
    "shop/package/inner.py": "from ..fresh import new as old\n",
    "library/work.py": NEW,
    "shop/wrapping.py": "from shop.api import task\ndef deliver(): return 'moved'\nsend = task(deliver)\n",
}
NO_TASKS = {
    "shop/function.py": f"from os import abort as old\n{EFFECT}",
    "shop/chain.py": "from .effect import old\n",
    "shop/body.py": "from .fresh import new\nold = new.func\n",
    "shop/circle.py": "from .circle import old\n",
    "shop/growing.py": "old = old.more\n",
    "shop/local.py": f"def view():\n    from .fresh import new as old\n{EFFECT}",
    "shop/either.py": "if 1:\n    from .fresh import new as old\nelse:\n    from library.work import new as old\n",
    "shop/urls.py": f"urlpatterns = []\ndef __getattr__(name):\n    if name == 'old': {EFFECT}    raise AttributeError",
    "library/shim.py": f"from shop.fresh import new as old\n{EFFECT}",
}
ENQUEUE = """
import json
from importlib import import_module

json.dump({{name: import_module(name).old.enqueue().id for name in {modules}}}, open("ids", "w"))
"""
READ = """
import json
from shop.api import default_task_backend

for name, id in json.load(open("ids")).items():
    result = default_task_backend.get_result(id)
    if result.errors:
        print(name, result.errors[0].exception_class_path.rpartition(".")[2])
    else:
        print(name, result.task.get_result(id).return_value)
from shop.fresh import new

assert new.get_result(json.load(open("ids"))["shop.tasks"]).return_value == "moved"
"""


def module_of(file: str) -> str:
    return file.removesuffix(".py").removesuffix("/__init__").replace("/", ".")


@pytest.mark.long
@pytest.mark.cases("repetition", kind=["postgres", "mysql"])  # another database
@pytest.mark.parametrize("kind", ["sqlite", "postgres", "mysql"])
def test_waiting_calls_follow_a_moved_task(make_project: Callable[[str], Project], kind: str) -> None:
    project = make_project(kind)
    project.settings(TASKS)
    project.write({"shop/api.py": API, **dict.fromkeys(MOVES | NO_TASKS, OLD)})
    migrate = "from django.core.management import call_command\ncall_command('migrate')\n"
    project.script(migrate + ENQUEUE.format(modules=[module_of(file) for file in MOVES | NO_TASKS]))
    project.write(MOVES | OTHERS | NO_TASKS | {"shop/effect.py": f"def old(): ...\n{EFFECT}"})
    with (project.path / "shop/tasks.py").open("a") as tasks:  # so that an unknown task fails at once
        tasks.write("\nfrom streamfw.integrations.django.tasks import waiting\nwaiting._MAX_WAIT_SECONDS = 0\n")
    project.settings("DEBUG = True")  # Django then logs each task
    with project.running("streamfw", "run") as worker:
        log = project.path / "worker.log"
        eventually_blocking(lambda: _ended(log.read_text()) == len(MOVES | NO_TASKS))
        worker.terminate()
        assert worker.wait() == 0
    expected = [f"{module_of(file)} moved" for file in MOVES] + [f"{module_of(file)} UnknownTask" for file in NO_TASKS]
    assert project.script(READ).splitlines() == expected
    assert not (project.path / "effect").exists()


def _ended(log: str) -> int:
    return log.count("state=SUCCESSFUL") + log.count("state=FAILED")
