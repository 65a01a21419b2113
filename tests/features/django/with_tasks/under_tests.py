"""Tasks under Django's test runner."""

from datetime import timedelta

from asgiref.sync import sync_to_async
from django.db import transaction
from django.test import SimpleTestCase, TestCase, TransactionTestCase, override_settings
from django.utils import timezone
from shop import tasks
from shop.models import Order

from streamfw.testing import SyncTestApp


class WithoutDatabase(SimpleTestCase):
    def test_a_task_stays_ready(self):
        assert tasks.echo.get_result(tasks.echo.enqueue(1).id).status == "READY"


class InAsyncTests(TestCase):
    def setUp(self):
        self.tb = self.enterContext(SyncTestApp())

    async def test_tasks_see_the_rows_of_the_test(self):
        await Order.objects.acreate(item="pen")
        result = await tasks.count.aenqueue("pen")
        [sent] = self.tb.published("tasks.default.default", dict)
        assert (sent.value["task"], sent.value["args"]) == (tasks.count.module_path, ["pen"])
        await sync_to_async(self.tb.settle)()
        await result.arefresh()
        assert result.return_value == 1


class WithDatabase(TestCase):
    def test_outside_a_test_app_nothing_is_asked(self):
        with self.assertNumQueries(0):
            result = tasks.echo.enqueue()
            result.refresh()
        assert result.status == "READY"

    async def test_async_code_enqueues(self):
        assert (await tasks.echo.aget_result((await tasks.echo.aenqueue()).id)).status == "READY"

    def test_tasks_see_the_rows_of_the_test(self):
        Order.objects.create(item="pen")
        with SyncTestApp() as tb:
            result = tasks.parent.enqueue("pen")
            with transaction.atomic():
                tasks.parent.enqueue("pen")
                transaction.set_rollback(True)
            tb.settle()
            result.refresh()
            assert tasks.count.get_result(result.return_value).return_value == 2

    def test_errors_are_raised_and_recorded(self):
        with SyncTestApp() as tb:
            result = tasks.fail.enqueue("value")
            with self.assertRaisesMessage(ValueError, "no"):
                tb.settle()
        result.refresh()
        assert (result.status, result.errors[0].exception_class) == ("FAILED", ValueError)

    def test_time_passes_for_delays_and_retries(self):
        with SyncTestApp(raise_errors=False) as tb:
            result = tasks.flaky.using(backend="again", run_after=timezone.now() + timedelta(hours=1)).enqueue(1)
            tb.advance(3500, timeout=120)
            result.refresh()
            assert result.attempts == 0
            tb.advance(200)
            result.refresh()
            assert result.return_value[0] == 2

    @override_settings(TASKS={"default": {"BACKEND": "streamfw.integrations.django.tasks.Backend", "QUEUES": ["new"]}})
    def test_other_settings(self):
        with SyncTestApp() as tb:
            result = tasks.echo.using(queue_name="new").enqueue()
            tb.settle()
            result.refresh()
        assert result.status == "SUCCESSFUL"


class Live(TransactionTestCase):
    def test_tasks_are_enqueued_and_read_in_the_test_database_between_tests_in_memory(self):
        for live in (False, True, False, True):
            tasks.echo.enqueue().refresh()
            with SyncTestApp(live=live, timeout=120) as tb:
                result = tasks.parent.enqueue("pen")
                tb.settle()
                result.refresh()
                assert tasks.count.get_result(result.return_value).status == "SUCCESSFUL"

    def test_a_task_that_reads_and_then_writes_waits_for_the_live_broker(self):
        with SyncTestApp(live=True, timeout=120) as tb:
            result = tasks.transaction_mode.enqueue()
            tb.settle()
            result.refresh()
        assert result.return_value == "IMMEDIATE"


class LiveInTransaction(TestCase):
    def test_the_lock_of_sqlite_is_explained(self):
        with self.assertLogs("streamfw") as logs, SyncTestApp(live=True, timeout=120):
            pass
        assert "use a TransactionTestCase" in logs.output[0]
