"""docs/django/first-steps.md, followed from `startproject` on each database that it names."""

import re
import shlex

import django
import pytest

from tests.helpers import eventually_blocking
from tests.manual.blocks import ROOT, Page

from .projects import PYMYSQL

SIGN_UP = (
    "from django.test import Client; "
    "assert Client(SERVER_NAME='localhost').post('/signups', {'name': 'bob'}).status_code == 202"
)
ADMIN = """
from django.contrib.auth.models import User
from django.test import Client
client = Client(SERVER_NAME='localhost')
client.force_login(User.objects.create_superuser('root'))
print(client.get(%r, {'name': 'shop.tasks.deactivate'}).content.decode())
"""


def append(path, text):
    with path.open("a") as file:
        file.write(f"\n{text}")


def follow_the_periodic_task(project, env):
    """Fire it, and find it in the admin, as the page says."""
    text = (ROOT / "docs/django/first-steps.md").read_text()
    create = "from django.contrib.auth.models import User; User.objects.create(username='guest')"
    project.manage("shell", "-c", create, env=env)
    project.manage(*re.findall(r"`manage.py (streamfw fire \w+)`", text)[0].split(), env=env)
    question = "select is_active from auth_user where username = 'guest'"
    eventually_blocking(lambda: project.sql(question) == [(False,)], deadline=120)
    assert "&quot;guest&quot;" in project.manage("shell", "-c", ADMIN % re.findall("`(/admin/.*?)`", text)[0], env=env)


def work(project, arguments, env):
    """Give the worker something to do, and run it until that is done."""
    name, active = "ann", False
    if "shop.handlers:app" in arguments:
        name, active = "bob", True
        project.manage("shell", "-c", SIGN_UP, env=env)
    else:
        create = "from django.contrib.auth.models import User; User.objects.create(username='ann')"
        project.manage("shell", "-c", create, env=env)
    question = f"select is_active from auth_user where username = '{name}'"
    assert project.sql(question) == [(not active,)]
    with project.running(*arguments, env=env) as worker:
        eventually_blocking(lambda: project.sql(question) == [(active,)], deadline=120)
        if "shop.handlers:app" in arguments:  # the project has its schedule by now
            follow_the_periodic_task(project, env)
        worker.terminate()
        assert worker.wait() == 0


@pytest.mark.slow
@pytest.mark.cases("repetition", kind=["postgres", "mysql"])  # another driver or path
@pytest.mark.parametrize("kind", ["sqlite", "postgres", "mysql"])
def test_from_startproject_to_a_worker(make_project, kind):
    project, env, ran = make_project(kind), {"DJANGO_SETTINGS_MODULE": "shop.settings"}, []
    for made in [*project.path.glob("*.py"), *project.path.glob("shop/*.py")]:
        made.unlink()
    (project.path / "shop").rmdir()
    for block in Page(ROOT / "docs/django/first-steps.md").blocks:
        if block.title is not None:
            code = block.code
            if kind != "sqlite":
                code = re.sub(".*# only on SQLite", "", code)
            if django.VERSION < (6,):
                code = code.replace("from django.tasks ", "from django_tasks ")
            append(project.path / block.title, code)
            continue
        for line in block.code.splitlines():
            program, *arguments = shlex.split(line.removeprefix("$ "), comments=True)
            if program == "django-admin":
                project.python("-m", "django", *arguments, env={"DJANGO_SETTINGS_MODULE": ""})
                if kind == "mysql":
                    append(project.path / "shop/settings.py", PYMYSQL)
                if kind != "sqlite":
                    append(project.path / "shop/settings.py", f"DATABASES = {{'default': {project.database!r}}}")
            elif arguments[1:3] == ["streamfw", "run"]:
                work(project, arguments[1:], env)
                ran.append("worker")
            elif program == "python":
                ran += [one.partition(" in ")[0] for one in project.python(*arguments, env=env).splitlines()]
    steps = [one for one in ran if one.startswith(("Ran ", "worker"))]
    assert steps == ["Ran 1 test", "worker", "worker"]
    assert "no issues" in project.manage("check", env=env)


LIST_AND_CANCEL = """
from shop.queue import cancel, waiting
from shop.tasks import send
first, second = send.enqueue(), send.enqueue()
assert cancel(first.id)
assert waiting("shop.tasks.send") == [second.id]
assert send.get_result(first.id).status == "FAILED"
"""


@pytest.mark.long
def test_a_view_lists_and_cancels_tasks_as_the_page_on_the_admin_says(project):
    module = "django_tasks" if django.VERSION < (6,) else "django.tasks"
    project.settings('TASKS = {"default": {"BACKEND": "streamfw.integrations.django.tasks.Backend"}}')
    project.write({"shop/tasks.py": f"from {module} import task\n@task\ndef send(): ..."})
    Page(ROOT / "docs/django/admin.md").write(project.path)
    project.manage("migrate")
    project.manage("shell", "-c", LIST_AND_CANCEL)
