"""Tests of the view, the handler and the task, for `manage.py test` and for pytest-django."""

from uuid import uuid4

from django.test import TestCase

from shop.handlers import app
from shop.models import Step
from streamfw.testing import SyncTestApp

ORDER = {"id": uuid4(), "total": "19.90", "placed_at": "2026-03-01T09:30:00Z", "delivery": "post"}


class OrderTests(TestCase):
    def take_an_order(self):
        self.client.post("/orders", ORDER, content_type="application/json")

    def steps(self):
        return [step.name for step in Step.objects.order_by("id")]

    def test_an_order_passes_all_steps(self):
        with SyncTestApp(app) as tb:
            self.take_an_order()
            tb.settle()
        assert self.steps() == ["taken", "shipped", "notified"]

    def test_no_handler_runs_outside_a_test_app(self):
        self.take_an_order()
        assert self.steps() == ["taken"]
