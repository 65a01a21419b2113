"""Django's tests of handlers with ``run_in="process"``."""

import pytest

from tests.features.django.projects import Project

pytestmark = pytest.mark.slow

HANDLERS = """
import os
import time
from pathlib import Path

from django.core import mail
from streamfw import App, subscriber

from .models import Order

seen = []


@subscriber("endless", run_in="process", timeout=1, attempts=1)
def endless(number: int) -> None:
    time.sleep(600)


@subscriber("plain", run_in="process")
def plain(number: int) -> None:
    seen.append(os.getpid())


@subscriber("writes", run_in="process", timeout=600, attempts=1)
def write(number: int) -> None:
    try:
        Order.objects.create(item=type(mail.get_connection()).__module__)
    except RuntimeError as error:
        Path("refusal").write_text(str(error))
"""
TESTS = """
import os
from pathlib import Path

from django.db import connection
from django.test import SimpleTestCase, TransactionTestCase
from streamfw import App, testing

from shop.handlers import endless, plain, seen, write
from shop.models import Order


class Killed(SimpleTestCase):
    async def test_it(self):
        async with testing.TestApp(App(endless), raise_errors=False) as tb:
            await tb.publish("endless", 1)
            await tb.settle(timeout=60)
            assert len(tb.dead_letters("endless")) == 1


class InThread(SimpleTestCase):
    async def test_it(self):
        async with testing.TestApp(App(plain)) as tb:
            await tb.publish("plain", 1)
            await tb.settle()
        assert seen == [os.getpid()]


class Writes(TransactionTestCase):
    def test_it(self):
        with testing.SyncTestApp(App(write)) as tb:
            tb.publish("writes", 1)
            tb.settle(timeout=60)
        if connection.vendor == "sqlite" and connection.is_in_memory_db():
            assert "give it a file" in Path("refusal").read_text()
        else:
            assert Order.objects.get().item == "django.core.mail.backends.locmem"
"""


@pytest.fixture
def project(tmp_path):
    made = Project(tmp_path)
    made.write({"shop/handlers.py": HANDLERS, "tests.py": TESTS})
    return made


@pytest.mark.cases("repetition", in_file=[True])  # the other kind of test database
@pytest.mark.parametrize("in_file", [False, True])
def test_they_pass_and_leave_the_real_database_alone(project, in_file):
    if in_file:
        project.settings('DATABASES["default"]["TEST"] = {"NAME": "test.sqlite3"}')
    project.manage("test", "tests")
    assert not (project.path / "db.sqlite3").exists()
