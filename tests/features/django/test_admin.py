"""The tasks in Django's admin. `with_admin/` has a project, and the cases that run beside its worker."""

import shutil
from pathlib import Path

import pytest

from .projects import Project

pytestmark = pytest.mark.slow

HOSTILE = """<img src=x onerror="alert(1)"><script>alert(2)</script>"'&amp;{{7*7}}"""
WITH_ADMIN = Path(__file__).with_name("with_admin")
ADMIN = """
contrib = ("admin", "auth", "contenttypes", "sessions", "messages", "staticfiles")
INSTALLED_APPS += [f"django.contrib.{one}" for one in contrib]
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
]
processors = [
    "django.template.context_processors.request",
    "django.contrib.auth.context_processors.auth",
    "django.contrib.messages.context_processors.messages",
]
engine = "django.template.backends.django.DjangoTemplates"
TEMPLATES = [{"BACKEND": engine, "APP_DIRS": True, "OPTIONS": {"context_processors": processors}}]
DEBUG, ALLOWED_HOSTS, STATIC_URL, TIME_ZONE = True, ["*"], "static/", "Europe/Moscow"
"""
TASKS = """
OURS = "streamfw.integrations.django.tasks.Backend"
TASKS = {"default": {"BACKEND": OURS}, "patient": {"BACKEND": OURS, "OPTIONS": {"attempts": 3, "workers": 2}}}
"""
FILL = f"""
from datetime import timedelta
from django.contrib.auth.models import User
from django.utils import timezone
from shop import tasks

User.objects.create_superuser("ann", password="for tests")
tasks.charge.enqueue({HOSTILE!r})
for number in range(2):
    tasks.send.using(run_after=timezone.now() + timedelta(days=1)).enqueue(number)
"""


def with_admin(project: Project) -> Project:
    shutil.copytree(WITH_ADMIN, project.path, dirs_exist_ok=True)
    project.settings(ADMIN + TASKS)
    return project


@pytest.mark.long
@pytest.mark.cases("repetition", kind=["postgres", "mysql"])  # another database
@pytest.mark.parametrize("kind", ["sqlite", "postgres", "mysql"])
def test_the_admin_beside_a_worker(make_project, kind):
    project = with_admin(make_project(kind))
    project.settings('DATABASES["default"]["ATOMIC_REQUESTS"] = True')
    if kind == "sqlite":
        project.settings('DATABASES["default"]["OPTIONS"] = {"transaction_mode": "IMMEDIATE", "timeout": 60}')
    project.manage("migrate", "--run-syncdb")
    with project.running("streamfw", "run"):
        project.pytest("-p", "no:django", "-p", "no:streamfw", "--tb=short", "-x", "cases.py")


@pytest.mark.long
def test_under_tests_the_admin_leaves_the_database_alone(project):
    with_admin(project).manage("test", "under_tests")
    assert not (project.path / "db.sqlite3").exists()


def test_a_project_without_tasks_gets_no_model(project):
    project.settings(ADMIN)
    code = "from django.apps import apps; print(list(apps.get_app_config('streamfw').get_models()))"
    assert project.script(code) == "[]\n"


@pytest.mark.long
def test_makemigrations_proposes_nothing_inside_our_package(project):
    with_admin(project)
    assert "No changes detected in app 'streamfw'" in project.manage("makemigrations", "streamfw", "--check")
    output = project.manage("makemigrations", "streamfw", "shop", "--dry-run")
    assert "Create model Order" in output
    assert "Create model Task" not in output
