"""What a task costs, in statements and calls."""

from collections.abc import Callable

import pytest

from .projects import Project

TASKS = """
import django

task = __import__("django.tasks" if django.VERSION >= (6,) else "django_tasks", fromlist=["task"]).task


@task
def double(number):
    return 2 * number
"""
APP = """
from streamfw.integrations.django import tasks

app = tasks.app(name="default")
"""
HEAD = """
import sys
from django.core.management import call_command
from django.db import connection, connections, transaction
from shop.tasks import double

call_command("migrate", verbosity=0)
"""
ENQUEUE = """
call_command("streamfw", "create-groups", "shop.tasks:app")
names = []

def note(frame, event, function):
    if event == "call":
        names.append(frame.f_code.co_name)
    elif event == "c_call" and connection.vendor == "sqlite":
        names.append(f"C {function.__name__}")

with transaction.atomic():
    double.enqueue(0)
    sys.setprofile(note)
    result = double.enqueue(1)
    sys.setprofile(None)
    assert double.get_result(result.id).args == [1]
    transaction.set_rollback(True)
try:
    double.get_result(result.id)
except Exception as error:
    print(type(error).__name__)
sending = {"sqlite": ("C execute", "C executemany"), "mysql": ("_execute_command",), "postgresql": ("_execute_send",)}
print("statements:", sum(map(names.count, sending[connection.vendor])), "paths:", names.count("realpath"))
"""
UPKEEP = """
from streamfw.engine.runtime.offload.call_wrapper import around_call

searches, search = [], connections.all
connections.all = lambda **options: searches.append(options) or search(**options)
with around_call():
    pass
print("searches:", len(searches))
"""


@pytest.mark.repetition
@pytest.mark.slow
# On MySQL, one statement looks for groups that the transaction's snapshot hides.
@pytest.mark.parametrize(("kind", "statements"), [("sqlite", 6), ("mysql", 5), ("postgres", 1)])
def test_enqueue_stores_the_message_and_its_record_together(
    kind: str, statements: int, make_project: Callable[[str], Project]
) -> None:
    project = make_project(kind)
    project.settings("TASKS = {'default': {'BACKEND': 'streamfw.integrations.django.tasks.Backend'}}")
    project.write({"shop/tasks.py": TASKS + APP})
    output = project.script(HEAD + ENQUEUE + UPKEEP)
    assert f"TaskResultDoesNotExist\nstatements: {statements} paths: 0\n" in output
    assert "searches: 2\n" in output, "for the connections of a task's thread, before the task and after it"
