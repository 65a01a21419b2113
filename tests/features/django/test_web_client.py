"""Views under Django's test client, with an app whose store is Django's database."""

import pytest

URLS = """
from django.db import connection, transaction
from django.http import JsonResponse
from django.urls import path
from streamfw import App, subscriber
from streamfw.integrations.sync import SyncApp
from streamfw.jobs import Jobs

@subscriber("orders")
def ship(order: int) -> None: ...

jobs = Jobs("orders")
app = App(ship, name="shop", brokers={"default": "memory://", "db": "django://"}, store="db", components=[jobs])
events = SyncApp(app, subscribe=False)

@transaction.atomic
def place(request, order):
    job = events.publish("orders", order, using=connection)
    transaction.set_rollback(order == 1)
    return JsonResponse(job, safe=False)

def state(request, id):
    job = events.jobs.get(id)
    return JsonResponse(job and job.state, safe=False)

async def async_state(request, id):
    job = await jobs.get(id)
    return JsonResponse(job and job.state, safe=False)

urlpatterns = [path("place/<int:order>", place), path("def/<id>", state), path("async/<id>", async_state)]
"""
TESTS = """
from django.test import TestCase
from shop.urls import app
from streamfw.testing import SyncTestApp

class Views(TestCase):
    def test_them(self):
        with SyncTestApp(app) as tb:
            ids = [self.client.post(f"/place/{order}").json() for order in (1, 2)]
            assert [record.value for record in tb.published("orders")] == [2]
            tb.settle()
            tb.assert_published("orders", times=1)
            for kind in ("def", "async"):
                assert [self.client.get(f"/{kind}/{id}").json() for id in ids] == [None, "done"]
"""


@pytest.mark.slow
def test_views_see_jobs_and_the_test_sees_the_outbox(project):
    project.write({"shop/urls.py": URLS, "shop/tests.py": TESTS})
    assert "Ran 1 test" in project.manage("test")
