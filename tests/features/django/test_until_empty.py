"""``streamfw run --until-empty``."""

import asyncio
from collections.abc import Callable
from types import SimpleNamespace

import pytest

from streamfw import App, subscriber
from streamfw.app import until_empty
from streamfw.errors import BrokerUnavailable
from tests.helpers import eventually

from .projects import Project

pytestmark = pytest.mark.slow

SETTINGS = """
from streamfw import Backoff

OURS = "streamfw.integrations.django.tasks.Backend"
AT_ONCE = {"attempts": 2, "backoff": Backoff(first=0)}
TASKS = {
    "default": {"BACKEND": OURS, "QUEUES": ["default", "mail", "held"], "OPTIONS": AT_ONCE},
    "slow": {"BACKEND": OURS, "OPTIONS": {"attempts": 2, "backoff": Backoff(first=3000, max=3000)}},
}
"""
TASKS = """
import time

import django

from streamfw import App, every
from streamfw.integrations.django import tasks

from .models import Order

task = __import__("django.tasks" if django.VERSION >= (6,) else "django_tasks", fromlist=["task"]).task


@task
def note(item):
    Order.objects.create(item=item)


@task
def chain(left):
    time.sleep(0.3)
    if left:
        chain.using(queue_name="mail" if left % 2 else "default").enqueue(left - 1)
    else:
        note.call("end of the chain")


@task
def fail(item):
    note.call(item)
    raise ValueError


@every(hours=1)
def hourly() -> None: ...


app = tasks.app(hourly, name="default")
"""
SLOW_TO_STORE = """
import asyncio
from streamfw.brokerkit.leases.source import TableSource

async def settle(source, settlements, usual=TableSource.settle):
    TableSource.settle = usual
    await asyncio.sleep(2.1)  # the pause of a task that is put back begins only afterwards
    return await usual(source, settlements)

TableSource.settle = settle
"""
ENQUEUE = """
from datetime import timedelta
from django.core.management import call_command
from django.utils import timezone
from shop.tasks import *

call_command("migrate", run_syncdb=True)
call_command("streamfw", "create-groups", "shop.tasks:app")
call_command("streamfw", "pause", "tasks.default.held", "--app", "shop.tasks:app")
chain.enqueue(3)
fail.enqueue("at once again")
fail.using(backend="slow").enqueue("later again")
note.using(run_after=timezone.now() + timedelta(hours=1)).enqueue("delayed")
note.using(queue_name="held").enqueue("paused")
"""


@pytest.mark.sampled
@pytest.mark.cases("repetition", kind=["postgres", "mysql"])  # another database
@pytest.mark.parametrize("workers", ["1", "2"])
@pytest.mark.parametrize("kind", ["sqlite", "postgres", "mysql"])
def test_it_does_what_is_due_and_exits(make_project: Callable[[str], Project], kind: str, workers: str) -> None:
    project = make_project(kind)
    project.settings(SETTINGS)
    project.write({"shop/tasks.py": TASKS})
    project.script(ENQUEUE)
    output = project.manage("streamfw", "run", "shop.tasks:app", "--until-empty", "--workers", workers)
    done = sorted(item for (item,) in project.sql("select item from shop_order"))
    assert done == ["at once again", "at once again", "end of the chain", "later again"], output
    assert "paused: tasks.default.held" in output


@subscriber("orders")
async def ship(order: int) -> None: ...


def test_a_broker_that_cannot_count_is_named() -> None:
    [reason] = until_empty.describe_uncountable_subscribers(
        App(ship, name="default", broker="amqp://127.0.0.1:1").build()
    )
    assert "ship" in reason
    assert "is no database" in reason


async def test_an_outage_is_not_empty(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(until_empty, "_MAX_POLL_SECONDS", 0.0)
    app, outage = App(ship, broker="memory://"), SimpleNamespace(lasts=True, questions=0)

    def connection(name: str) -> object:
        outage.questions += 1
        if outage.lasts:
            raise BrokerUnavailable("away")
        return app.connection(name)

    async with app.running():
        waiting = asyncio.create_task(until_empty.wait_until_empty(app.build(), connection))
        await eventually(lambda: outage.questions > 3)
        assert not waiting.done()
        outage.lasts = False
        await waiting


@pytest.mark.long
@pytest.mark.cases("repetition", kind=["postgres", "mysql"])  # another database
@pytest.mark.parametrize("kind", ["sqlite", "postgres", "mysql"])
def test_it_waits_for_unique_tasks_behind_a_lock(make_project: Callable[[str], Project], kind: str) -> None:
    project = make_project(kind)
    project.settings(SETTINGS)
    project.settings('AT_ONCE |= {"workers": 3, "tasks": {"shop.tasks.chain": {"lock": True, "unique": True}}}')
    project.write({"shop/tasks.py": TASKS + SLOW_TO_STORE})
    project.script(f"{ENQUEUE.partition('chain.enqueue')[0]}for end in (0, False, None): chain.enqueue(end)")
    output = project.manage("streamfw", "run", "--until-empty")
    assert project.sql("select count(*) from shop_order") == [(3,)], output


@pytest.mark.long
def test_each_process_waits_for_the_tasks_that_it_has_put_back(project: Project) -> None:
    handlers = """
        import asyncio
        from pathlib import Path
        from streamfw.app import process
        from .tasks import app, note

        async def wait(*arguments, usual=process.wait_until_empty):
            try:
                Path("first").mkdir()
            except FileExistsError:  # only this process knows of a task that will be due after the end of the other
                while not Path("first/empty").exists():
                    await asyncio.sleep(0.05)
                await asyncio.sleep(1.5)
                await note.aenqueue("back")
            await usual(*arguments)
            Path("first/empty").touch()

        process.wait_until_empty = wait
    """
    project.settings(SETTINGS)
    project.write({"shop/tasks.py": TASKS, "shop/handlers.py": handlers})
    project.manage("migrate", "--run-syncdb")
    output = project.manage("streamfw", "run", "shop.handlers:app", "--until-empty", "--workers", "2")
    assert project.sql("select item from shop_order") == [("back",)], output
