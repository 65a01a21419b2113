"""A project on psycopg2. Django prefers psycopg 3, so the project's processes cannot import that."""

import pytest

TASKS = """
try:
    from django.tasks import task
except ImportError:
    from django_tasks import task
from shop.models import Order

@task
def ship(item: str) -> int:
    return Order.objects.filter(item=item).update(shipped=True)
"""
HANDLERS = """
from shop.models import Order
from streamfw import App, subscriber
from streamfw.integrations.django import tasks

@subscriber("orders")
def record(item: str) -> None:
    Order.objects.create(item=item)

@subscriber("orders", transactional=True)
def record_once(item: str) -> None: ...

app = tasks.app(record, name="shop")
transactional = App(record_once, name="shop", broker="django://")
"""
VIEWS = """
from django.db import connection, transaction
from shop.handlers import app
from shop.models import Order
from shop.tasks import ship
from streamfw import current_transaction
from streamfw.integrations.sync import SyncApp

assert connection.Database.__name__ == "psycopg2"
events = SyncApp(app, subscribe=False)
for item in ("gone", "kept"):
    with transaction.atomic():
        Order.objects.create(item=item)
        result = ship.enqueue(item)
        events.publish("orders", f"{item} 1", using=connection)
        events.publish_many("orders", [f"{item} 2"], using=connection.cursor())
        events.publish_unique("orders", f"{item} 3", "key", using=current_transaction())
        assert events.cancel("orders", message_id=events.publish("orders", "no", using=connection), using=connection)
        transaction.set_rollback(item == "gone")
assert ship.get_result(result.id).args == ["kept"]
try:
    events.publish("orders", "outside", using=connection)
except ValueError as error:
    assert "atomic()" in str(error)
print(result.id)
"""


@pytest.mark.long
@pytest.mark.postgres
def test_tasks_and_publishes_commit_with_the_view(make_project):
    project = make_project("postgres")
    project.write({"psycopg.py": "raise ImportError", "shop/tasks.py": TASKS, "shop/handlers.py": HANDLERS})
    project.settings('TASKS = {"default": {"BACKEND": "streamfw.integrations.django.tasks.Backend"}}')
    project.manage("migrate", "--run-syncdb")
    task_id = project.script(VIEWS).split()[-1]

    project.manage("streamfw", "run", "shop.handlers:app", "--until-empty")
    orders = project.sql("select item, shipped from shop_order order by item")
    assert orders == [("kept", True), ("kept 1", False), ("kept 2", False), ("kept 3", False)]
    project.script(f"from shop.tasks import ship\nassert ship.get_result({task_id!r}).return_value == 1")

    refusal = " ".join(project.manage("streamfw", "check", "shop.handlers:transactional", code=None).split())
    assert "cannot run on psycopg2: pip install 'psycopg[binary]'. Django then uses" in refusal
