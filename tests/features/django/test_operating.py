"""The hints, the log and the dashboard of a project with tasks."""

import os
import re
import shlex
from pathlib import Path

import pytest

from .test_admin import with_admin

pytestmark = pytest.mark.slow

WITH_TESTS = {"PYTHONPATH": os.fspath(Path(__file__).parents[3])}
LOUD = """
from django.dispatch import receiver
from streamfw import DeadLetter
from streamfw.integrations.django.tasks.api import signals
from .tasks import task

@task
def fail(as_outcome):
    raise (DeadLetter if as_outcome else ValueError)("x" * 2_000_000)

@receiver(signals.task_finished)
def fail_too(**_):
    raise KeyError("of a receiver")
"""
OWN_LOG = """
LOGGING = {"version": 1, "disable_existing_loggers": False, "root": {"handlers": ["own"]}}
LOGGING["handlers"] = {"own": {"class": "logging.StreamHandler"}}
LOGGING["loggers"] = {"django": {"handlers": []}}  # with DEBUG, its own console would repeat each line of django.tasks
"""
SCHEDULES = """
TASKS["default"]["OPTIONS"] = {"schedules": {
    "often": {"task": "shop.tasks.charge", "args": ["no ink"], "every": 2},
    "seldom": {"task": "shop.tasks.charge", "args": ["no paper"], "every": 86400},
}}
"""
VISIT = """
import asyncio
from pathlib import Path
from streamfw.integrations.django import tasks
from tests.features.dashboard.kit import links_of, text_of, visiting

async def visit(app):
    async with app.running(), visiting(app) as visitor:
        page = await visitor.sees("/schedules", "dead", "ValueError: no ink")
        assert "tag good" not in page.text
        [link] = links_of(page, '<span class="tag bad">dead')
        assert "raise ValueError(text)" in text_of(await visitor.get(link))
        assert links_of(page, "Its jobs")[0] == "/jobs?name=shop.tasks.charge"
        assert "tag good" not in (await visitor.sees("/jobs", "enqueued")).text
        await visitor.sign_in()
        fired = await visitor.submit(await visitor.get(links_of(page, "Run now")[1]), "fire")
        await visitor.sees(str(fired.url), "dead", "shop.tasks.charge", "no paper")
        Path("mended").touch()
        assert "no ink" not in text_of(await visitor.sees("/schedules", "done", "ValueError: no paper"))
        Path("fired").write_text(fired.url.params["id"])

asyncio.run(visit(tasks.app()))
"""
RETRY = """
import sqlite3
from shop import tasks
from streamfw.integrations.django.admin.store import retry_or_cancel, run_on_store
from streamfw.jobs.listing import list_jobs

statements, connect = [], sqlite3.connect

def traced(*args, **options):
    connection = connect(*args, **options)
    connection.set_trace_callback(statements.append)
    return connection

sqlite3.connect = traced
for state in ("dead", "retrying"):
    searches = []
    ids = [job.id for job in run_on_store(lambda connection: list_jobs(connection, state=state)).jobs]
    for some in (ids[:1], ids[1:]):
        statements.clear()
        changed = run_on_store(lambda connection: retry_or_cancel(connection, dict.fromkeys(some, "0"), retry=True))
        assert list(changed.changed) == some, changed
        reads = [one for one in statements if one.startswith("select") and "streamfw_message" in one]
        searches.append(sum("consumer" in one for one in reads))
    assert len(ids) == 10 and 0 < searches[0] == searches[1], (state, searches)
"""


@pytest.fixture
def shop(project):
    with_admin(project).manage("migrate", "streamfw")
    return project


@pytest.mark.long
def test_a_hint_works_as_it_is_printed(shop):
    shop.manage("streamfw", "run", "--until-empty")
    output = shop.manage("streamfw", "pause", "tasks.default.default", "--settings=settings")
    hint = re.search(r"python (manage.py streamfw --settings=settings resume [^`\n]*)", output)
    assert hint, output
    output += shop.manage("streamfw", "status", code=None)
    output += shop.manage("streamfw", "run", "--until-empty", "--supervise")
    output += shop.manage("streamfw", "resume", code=2)
    assert "until `python manage.py streamfw resume tasks.default.default --group " in output
    assert not re.search(r"(?<!manage.py )streamfw resume", output), output
    assert "resumed" in shop.python(*shlex.split(hint[1])).lower()


@pytest.mark.long
def test_a_huge_error_is_shortened_in_the_log(shop):
    shop.write({"shop/loud.py": LOUD})
    shop.settings(OWN_LOG)
    shop.script("from shop.loud import fail; fail.enqueue(False); fail.enqueue(True)")
    log = shop.manage("streamfw", "run", "--until-empty")
    assert len(log) < 50_000
    assert log.count("state=FAILED") == 2
    assert "ValueError: xxx" in log and "of a receiver" in log


@pytest.mark.long
def test_a_schedule_shows_how_its_task_has_ended(shop):
    shop.settings(SCHEDULES)
    shop.script(VISIT, env=WITH_TESTS)
    shown = shop.manage("streamfw", "jobs", "show", (shop.path / "fired").read_text())
    assert re.search(r"its task\W+[\w-]+ \(dead\)", shown), shown


@pytest.mark.long
def test_a_retry_of_many_tasks_searches_their_queue_as_often_as_that_of_one(shop):
    shop.script("from shop.tasks import *\nfor _ in range(10): charge.enqueue(''), wait_for_bank.enqueue()")
    shop.manage("streamfw", "run", "--until-empty")
    shop.script(RETRY)
