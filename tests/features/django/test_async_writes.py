"""Django's async calls write on the connection of another thread, so a transactional handler may not use them."""

import pytest

from .projects import Project

pytestmark = pytest.mark.slow

SETTINGS = """
TASKS = {"default": {"BACKEND": "streamfw.integrations.django.tasks.Backend"}}
STREAMFW = {"transaction_warnings": False}
"""
TASKS = """
try:
    from django.tasks import task
except ImportError:
    from django_tasks import task

@task
def note() -> None: ...
"""
PROGRAM = """
import asyncio
from shop.models import Order
from shop.tasks import note
from streamfw import App, subscriber
from streamfw.errors import BrokerRefused

async def main():
    ended = asyncio.Event()

    async def end(n: int):
        ended.set()

    @subscriber("orders", transactional=True, attempts=1, on_dead_letter=end)
    async def sell(n: int):
        await Order.objects.acount()
        for call in Order.objects.acreate, note.aenqueue:
            try:
                await call()
            except BrokerRefused as error:
                print(error)

    await Order.objects.acount()  # opens the thread's connection before the app is built
    async with App(sell, name="shop", broker="django://").running() as app, asyncio.timeout(60):
        await app.publish("orders", 1)
        await ended.wait()

asyncio.run(main())
"""


def test_acreate_and_aenqueue_are_refused(project: Project) -> None:
    project.settings(SETTINGS)
    project.write({"shop/tasks.py": TASKS})
    project.manage("migrate", "--run-syncdb")
    output = project.script(PROGRAM)
    assert "a write with Django's ORM ('INSERT INTO" in output
    assert "on another connection goes to the handler's database" in output
    assert project.sql("select count(*) from shop_order") == project.sql("select count(*) from streamfw_job") == [(0,)]
