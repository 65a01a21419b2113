"""Runs Django's own tests of its task API on our backend. They are downloaded, and are no part of this repository.

    .venv/bin/python scripts/django_task_tests.py            # those of the installed Django 6
    .venv/bin/python scripts/django_task_tests.py FOLDER     # the folder `tests` of the backport, django-tasks

Our backend replaces the dummy one. It also replaces the immediate one, with a `settle` after each `enqueue`. The exit
code is 1 if a case fails that `DIFFERENT` does not explain.
"""

import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
from importlib.metadata import version
from pathlib import Path

_BLOCKS = "calls a blocking method in async code, which a database backend refuses"
DIFFERENT = {
    "test_tasks.test_refresh_result": _BLOCKS,
    "test_tasks.test_get_missing_result": _BLOCKS,
    "test_dummy_backend.test_get_missing_result": _BLOCKS,
    "test_dummy_backend.test_refresh_result": "changes a result inside the dummy",
    "test_dummy_backend.test_refresh_result_async": "changes a result inside the dummy",
    "test_dummy_backend.test_clear": "needs the dummy's clear()",
    "test_immediate_backend.test_cannot_get_result": "expects that results are not supported",
    "test_immediate_backend.test_cannot_refresh_result": "expects that results are not supported",
    "test_immediate_backend.test_get_result_from_different_request": "expects that results are not supported",
    "test_immediate_backend.test_cannot_pass_run_after": "expects that run_after is not supported",
    "test_immediate_backend.test_throws_keyboard_interrupt": "expects the task's KeyboardInterrupt in its caller",
    "test_immediate_backend.test_doesnt_wait_until_transaction_commit_by_default": "expects a run before the commit",
}
SWAPPED = '''
from concurrent.futures import ThreadPoolExecutor

from streamfw.integrations.django.tasks import Backend
from streamfw.testing import SyncTestApp

ids = []


class DummyBackend(Backend):
    """Adds the list of results, which the cases read."""

    def clear(self):
        ids.clear()

    def enqueue(self, task, args, kwargs):
        result = super().enqueue(task, args, kwargs)
        ids.append(result.id)
        return result

    @property
    def results(self):
        with ThreadPoolExecutor() as threads:  # async cases read it too
            return list(threads.map(self.get_result, ids))


class ImmediateBackend(Backend):
    def enqueue(self, task, args, kwargs):
        self.validate_task(task)
        with SyncTestApp(raise_errors=False) as tb:
            result = super().enqueue(task, args, kwargs)
            tb.settle()
            return self.get_result(result.id)
'''
SETTINGS = """
SECRET_KEY = "for tests"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "real.sqlite3"}}
DATABASES["default"]["OPTIONS"] = {"transaction_mode": "IMMEDIATE"}
INSTALLED_APPS = [*globals().get("INSTALLED_APPS", []), "streamfw.integrations.django"]
"""
RUN = """
import sys

import django
from django.test.runner import DiscoverRunner

django.setup()


class Runner(DiscoverRunner):
    def suite_result(self, suite, result, **kwargs):
        failed = {getattr(case, "test_case", case).id() for case, _ in result.failures + result.errors}
        print("cases:", result.testsRun, *sorted(failed), file=sys.stderr)


Runner(verbosity=0).run_tests(sys.argv[1:])
"""
MODULES = {"test_tasks": "dummy", "test_dummy_backend": "dummy", "test_immediate_backend": "immediate"}


def download(home: Path) -> Path:
    """Return the folder tests/tasks of the installed version of Django."""
    wanted = f"django=={version('django')}"
    command = [sys.executable, "-m", "pip", "download", "-q", "--no-deps", "--no-binary", "django", wanted]
    subprocess.run(command, cwd=home, check=True)
    with tarfile.open(next(home.glob("*.tar.gz"))) as archive:
        archive.extractall(home, [one for one in archive if "/tests/tasks/" in one.name], filter="data")
    if (folder := next(home.glob("*/tests/tasks"), None)) is None:
        sys.exit(f"{wanted} has no tasks: run this on Django 6, or name the tests of the backport")
    return folder


def judge(home: Path, module: Path) -> bool:
    """Run one module on our backend, and print its count. Return whether every failure is explained."""
    kind, text = MODULES[module.stem], module.read_text()
    module.write_text(re.sub(rf"django[._]tasks\.backends\.{kind}", "swapped", text))
    label = ".".join(module.relative_to(home).with_suffix("").parts)
    output = subprocess.run([sys.executable, "run.py", label], cwd=home, capture_output=True, text=True).stderr
    if (summary := re.search(r"^cases: (\d+)(.*)", output, re.MULTILINE)) is None:
        sys.exit(output)
    failed = [f"{module.stem}.{one.rpartition('.')[2]}" for one in summary[2].split()]
    print(f"{module.name}: {int(summary[1]) - len(failed)} of {summary[1]} passed")
    for name in failed:
        print(f"  {name}: {DIFFERENT.get(name, 'FAILED')}")
    explained = all(name in DIFFERENT for name in failed)
    if not explained:
        print(output, file=sys.stderr)
    return explained


def main(arguments: list[str]) -> int:
    with tempfile.TemporaryDirectory() as name:
        home = Path(name)
        source = Path(arguments[0]).resolve() if arguments else download(home)
        package = shutil.copytree(source, home / source.name)
        own = f"from {package.name}.settings import *" if (package / "settings.py").exists() else ""
        (home / "settings.py").write_text(own + SETTINGS)
        (home / "swapped.py").write_text(SWAPPED)
        (home / "run.py").write_text(f"import os\nos.environ['DJANGO_SETTINGS_MODULE'] = 'settings'\n{RUN}")
        verdicts = [judge(home, next(package.rglob(f"{module}.py"))) for module in MODULES]
        if (home / "real.sqlite3").exists():
            sys.exit("the tests have reached the real database")
    return 0 if all(verdicts) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
