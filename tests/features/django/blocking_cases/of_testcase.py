"""What `manage.py test` runs in the project of `test_blocking`."""

import asyncio
import threading
from contextlib import suppress

from asgiref.sync import async_to_sync, sync_to_async
from django.conf import settings
from django.core import mail
from django.db import IntegrityError, connection, transaction
from django.test import SimpleTestCase, TestCase, TransactionTestCase, tag
from shop.handlers import app, atomic, events, note, once, plain, shared, tenant, work
from shop.models import Order

from streamfw import outside_transaction
from streamfw.orm.current import current_transaction
from streamfw.testing import SyncTestApp, TestApp


def ship(order_id):
    order = Order.objects.get(id=order_id)
    order.shipped = True
    order.save()


def create(value):
    Order.objects.create(item=str(value))


def items():
    return sorted(Order.objects.values_list("item", flat=True))


def publish_three():
    """The second one is rolled back."""
    with transaction.atomic():
        events.publish("notes", 1, using=connection)
        with suppress(KeyError), transaction.atomic():
            events.publish("notes", 2, using=connection)
            raise KeyError
        events.publish("notes", 3, using=current_transaction())


def noted(tb):
    return [one.value for one in tb.received(note)]


class Cases:
    """They hold inside the transaction of a `TestCase`, and without one."""

    def setUp(self):
        self.tb = self.enterContext(SyncTestApp(app))
        self.addCleanup(work.clear)

    def handle(self, name, function, *values):
        work[name] = function
        for value in values or [0]:
            events.publish(name, value)
        self.tb.settle()

    def test_every_kind_of_handler_shares_the_rows_and_the_connection_of_the_test(self):
        for name in ("plain", "atomic", "shared", "once", "child", "awaiting"):
            order, driver = Order.objects.create(), connection.connection
            self.handle(name, ship, order.id)
            assert Order.objects.get(id=order.id).shipped, name
            assert connection.connection is driver, name

    def test_a_failed_transactional_handler_leaves_nothing_and_takes_nothing_from_others(self):
        hooks = []

        def create_and_fail(value):
            create(value)
            events.publish("notes", value, using=current_transaction())
            events.publish("notes", 10 + value, using=connection)
            transaction.on_commit(lambda: hooks.append(value))
            if value == 2:
                Order.objects.create(id=Order.objects.first().id)

        work["plain"] = create
        for value in (7, 8):
            events.publish("plain", value)
        with self.tb.expect(IntegrityError):
            self.handle("atomic", create_and_fail, 1, 2, 3)
            self.tb.advance(60)
        self.tb.assert_dead_lettered(atomic, times=1)
        assert (items(), sorted(hooks), sorted(noted(self.tb))) == (["1", "3", "7", "8"], [1, 3], [1, 3, 11, 13])

    def test_a_shared_commit_that_is_rolled_back_writes_nothing_twice(self):
        def create_unless_three(value):
            create(value)
            assert value != 3

        with self.tb.expect(AssertionError):
            self.handle("shared", create_unless_three, 1, 2, 3, 4)
        self.tb.assert_acked(shared, times=3)
        assert items() == ["1", "2", "4"]

    def test_an_inbox_lets_a_message_through_once(self):
        work["once"] = create
        for _ in range(2):
            events.publish("once", 1, message_id="same")
        self.tb.settle()
        self.tb.assert_acked(once, times=2)
        assert items() == ["1"]

    def test_hooks_run_once_after_their_handler_and_in_its_context(self):
        def register(value):
            with transaction.atomic():
                transaction.on_commit(lambda: transaction.on_commit(lambda: seen.append(tenant.get())))
                seen.append("handler")

        for name, expected in (("plain", "acme"), ("atomic", "acme"), ("awaiting", None)):
            seen = []
            with TestCase.captureOnCommitCallbacks(execute=True):
                self.handle(name, register)
            assert seen == ["handler", expected], name

    def test_the_error_of_a_hook_is_raised_and_a_transaction_stays_committed(self):
        def register(value):
            create(value)
            transaction.on_commit(lambda: 1 / 0)

        for name in ("plain", "atomic"):
            with self.assertRaises(ZeroDivisionError):  # noqa: PT027 - it clears the frames of the traceback
                self.handle(name, register)
        self.tb.assert_dead_lettered(plain, times=1)
        self.tb.assert_acked(atomic, times=1)
        assert items() == ["0", "0"]

    def test_only_committed_publishes_are_delivered_and_in_order(self):
        publish_three()
        assert [one.value for one in self.tb.published("notes")] == [1, 3]
        events.publish("notes", 4)
        self.tb.settle()
        assert noted(self.tb) == [1, 3, 4]

    def test_a_job_has_a_record_from_its_publish_until_a_rollback(self):
        with transaction.atomic():
            kept = events.publish("asked", 1, using=connection)
            with transaction.atomic():
                gone = events.publish("asked", 2, using=connection)
                assert events.jobs.get(gone).state == "waiting"
                transaction.set_rollback(True)
        assert events.jobs.get(kept).state == "waiting" and events.jobs.get(gone) is None

    def test_a_publish_of_a_handler_or_among_captured_hooks_is_delivered_once(self):
        for name in ("plain", "atomic", "awaiting"):
            self.handle(name, lambda value: publish_three())
        for execute in (True, False):
            with TestCase.captureOnCommitCallbacks(execute=execute) as hooks:
                publish_three()
            self.tb.settle()
        for hook in hooks:
            hook()
        self.tb.settle()
        assert sorted(noted(self.tb)) == [1] * 5 + [3] * 5

    def test_a_delay_begins_with_the_publish_and_can_be_cancelled(self):
        with transaction.atomic():
            events.publish("notes", 1, delay=6000, using=connection)
        self.tb.advance(5900, timeout=120)
        with transaction.atomic():
            cancelled = events.publish("notes", 2, delay=50, using=connection)
        assert events.cancel("notes", message_id=cancelled) and noted(self.tb) == []
        self.tb.advance(100)
        assert noted(self.tb) == [1]

    def test_a_view_and_a_handler_can_wait_for_a_reply_and_a_result(self):
        work["asked"] = lambda order_id: Order.objects.get(id=order_id).item

        def ask(order_id):
            assert events.request("asked", order_id, str) == "tea"
            with transaction.atomic():
                job = events.publish("asked", order_id, using=connection)
            assert events.jobs.result(job, str) == "tea"

        order = Order.objects.create(item="tea")
        ask(order.id)
        self.handle("plain", ask, order.id)
        self.handle("awaiting", ask, order.id)

    def test_the_tools_of_a_test_reach_handlers(self):
        def send(order_id):
            ship(order_id)
            mail.send_mail(settings.SHOP, "", "a@example.com", ["b@example.com"])

        order = Order.objects.create()
        with self.settings(SHOP="Tea shop"), self.assertNumQueries(2):
            self.handle("plain", send, order.id)
        assert [one.subject for one in mail.outbox] == ["Tea shop"]
        with self.assertNumQueries(4):  # it begins and ends its transaction
            self.handle("atomic", ship, order.id)

    def test_asgiref_forgets_the_loop_of_the_app(self):
        async def name_of_thread():
            return threading.current_thread().name

        self.handle("awaiting", create)
        assert async_to_sync(name_of_thread)() != "SyncTestApp"


class InTransaction(Cases, TestCase):
    def test_the_hooks_of_the_test_itself_are_left_alone(self):
        with self.captureOnCommitCallbacks() as hooks:
            transaction.on_commit(self.fail)
            self.handle("plain", create)
            self.handle("atomic", create)
        assert hooks == [self.fail]

    def test_a_block_outside_the_transaction_shares_the_connection_of_the_test(self):
        def audit(value):
            with outside_transaction():
                create(len(items()))

        create("first")
        self.handle("atomic", audit)
        assert items() == ["1", "first"]


class WithOneTestApp(TestCase):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.shared = cls.enterClassContext(SyncTestApp(app))

    def test_the_rollback_of_a_test_removes_its_messages(self):
        self.shared.settle()
        assert noted(self.shared) == []
        publish_three()
        events.publish("notes", 4, using=connection)

    test_the_same_again = test_the_rollback_of_a_test_removes_its_messages


class TooEarly(TestCase):
    def test_settle_names_messages_that_it_cannot_see(self):
        events.publish("notes", 1)
        with SyncTestApp(app) as tb:
            with self.assertLogs("streamfw") as logs:
                tb.settle()
            assert "published to 'notes' outside of the SyncTestApp" in logs.output[0]
            events.publish("notes", 2)
            with self.assertNoLogs("streamfw"):
                tb.settle()


class WithCommits(Cases, TransactionTestCase):
    pass


@tag("live")
class Live(TransactionTestCase):
    def test_handlers_run_in_the_tests_thread_with_the_test_database_as_their_broker(self):
        work["plain"] = work["atomic"] = work["shared"] = lambda value: create(threading.current_thread().name)
        with SyncTestApp(app, live=True, timeout=120) as tb:
            with transaction.atomic():
                for name in ("plain", "atomic", "shared") * 2:
                    events.publish(name, 1, using=connection)
            tb.settle()
        assert items() == [threading.current_thread().name] * 6


@tag("live")
class LiveInTransaction(TestCase):
    def test_a_publish_that_is_never_committed_is_explained(self):
        with SyncTestApp(app, live=True), self.assertLogs("streamfw") as logs, transaction.atomic():
            events.publish("notes", 1, using=connection)
            transaction.set_rollback(True)
        assert "use a TransactionTestCase" in logs.output[0]


class WithoutDatabase(SimpleTestCase):
    def test_a_handler_that_needs_none_runs(self):
        with SyncTestApp(app) as tb:
            tb.publish("notes", 1)
            tb.settle()
        assert noted(tb) == [1]


class Awaiting(TestCase):
    async def test_an_async_test_gets_only_committed_publishes_too(self):
        async with TestApp(app) as tb:
            await sync_to_async(publish_three)()
            tb.assert_published("notes", times=2)
            await tb.settle()
        assert noted(tb) == [1, 3]

    async def test_handlers_begin_without_settle_when_the_block_has_ended(self):
        for savepoint in (True, False):
            async with TestApp(app) as tb, asyncio.timeout(60):
                await sync_to_async(transaction.atomic(savepoint=savepoint)(publish_three))()
                while len(noted(tb)) < 2:  # noqa: ASYNC110 - `settle` would release them
                    await asyncio.sleep(0.01)
            assert sorted(noted(tb)) == [1, 3]
            tb.assert_published("notes", times=2)
