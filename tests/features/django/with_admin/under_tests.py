"""A project's own test of its admin."""

from django.contrib import admin
from django.contrib.auth.models import User
from django.test import TestCase
from django.urls import reverse
from shop.tasks import charge, send

from streamfw.integrations.django import tasks
from streamfw.testing import SyncTestApp


class AdminTests(TestCase):
    def test_the_list_has_the_tasks_of_the_test(self):
        self.client.force_login(User.objects.create_superuser("ann"))
        self.assertContains(self.client.get("/admin/streamfw/task/"), "0 tasks")
        with SyncTestApp() as tb:
            id = send.enqueue("hello").id
            tb.settle()
            self.assertContains(self.client.get("/admin/streamfw/task/?name=shop.tasks.send&state=done"), id)

    def test_every_model_has_the_usual_pages(self):
        self.client.force_login(User.objects.create_superuser("ann"))
        for model in admin.site._registry:
            for page in ("changelist", "add"):
                url = reverse(f"admin:{model._meta.app_label}_{model._meta.model_name}_{page}")
                assert self.client.get(url, {"q": "a"}).status_code == 200
        assert self.client.post(reverse("admin:streamfw_task_add")).status_code == 403
        assert self.client.get(reverse("admin:streamfw_task_delete", args=["1"])).status_code == 403

    def test_the_log_and_the_metrics_name_tasks(self):
        app = tasks.app()
        with SyncTestApp(app, raise_errors=False) as tb, self.assertLogs("streamfw", "ERROR") as logged:
            charge.enqueue("no money")
            tb.publish("tasks.default.default", {"task": "made.up", "args": []})
            tb.settle()
            counts = [one for one in app.metrics() if one.name == "streamfw_task_attempts_total"]
        assert {one.task for one in logged.records} == {"shop.tasks.charge", "made.up"}
        assert "task shop.tasks.charge: message" in "".join(logged.output)
        found = {tuple(one.labels.values()): one.value for one in counts if one.labels["task"] != send.module_path}
        assert found == {("shop.tasks.charge", "failed"): 1, ("shop.tasks.charge", "successful"): 0}
