"""Django's tests never reach real data: the same suite, under each runner."""

import sqlite3
from contextlib import closing

import pytest

pytestmark = pytest.mark.slow

HANDLERS = """
from shop.models import Order
from streamfw import App, Publisher, subscriber
from streamfw.integrations.sync import SyncApp
from streamfw.jobs import Jobs


@subscriber("orders", transactional=True)
def ship(order: int) -> None:
    Order.objects.filter(id=order).update(shipped=True)


@subscriber("purges", run_in="process")
def purge(reason: str) -> None:
    Order.objects.all().delete()


jobs = Jobs("orders")
app = App(ship, purge, name="default", components=[jobs], publishers=[Publisher("orders")])
app.build()
events = SyncApp(app)
"""
APPS = """
from django.apps import AppConfig


class Shop(AppConfig):
    name = "shop"

    def ready(self):
        import os

        if os.environ.get("TESTING"):
            from shop.handlers import events

            events.publish("orders", 1)
"""
AFTER_THE_SESSION = """
def pytest_unconfigure():
    import threading

    from shop.handlers import events

    def publish():
        threading.main_thread().join()
        events.publish("orders", 1)
        print("published after the session")

    threading.Thread(target=publish).start()
"""
MIGRATION = """
from django.db import migrations, models


def publish(apps, editor):
    from shop.handlers import events

    events.publish("seeds", 1, using=editor.connection)


class Migration(migrations.Migration):
    operations = [
        migrations.CreateModel("Order", [
            ("id", models.BigAutoField(primary_key=True)),
            ("item", models.CharField(max_length=100, default="")),
            ("shipped", models.BooleanField(default=False)),
        ]),
        migrations.RunPython(publish, atomic=True),
    ]
"""
VIEWS = """
from django.db import connection, transaction
from django.http import HttpResponse
from django.urls import path

from shop.handlers import app
from shop.models import Order
from streamfw import App
from streamfw.integrations.sync import SyncApp

web = SyncApp(App())


@transaction.atomic
def take(request):
    web.publish("orders", Order.objects.create().id, using=connection)
    return HttpResponse()


async def take_later(request):
    await web.app.publish("orders", (await Order.objects.acreate()).id)
    return HttpResponse(await app.publish("other", 1))


urlpatterns = [path("orders", take), path("later", take_later)]
"""
TESTS = """
import asyncio
import io
import threading
from unittest.mock import patch

from django.conf import settings
from django.core.management import CommandError, call_command
from django.db import connection
from django.test import SimpleTestCase, TestCase, TransactionTestCase, override_settings

from shop.handlers import app, events, jobs
from shop.models import Order
from shop.urls import web
from streamfw import App, Publisher, current_transaction
from streamfw.config.brokers import make_broker
from streamfw.errors import ConfigError
from streamfw.integrations.sync import SyncApp
from streamfw.memory import MemoryBroker
from streamfw.testing import SyncTestApp, TestApp


class Outside(TestCase):
    def test_publishes_need_no_query_and_run_nothing(self):
        order = Order.objects.create()
        with self.assertNumQueries(0):
            ids = [
                events.publish("orders", order.id),
                events.publish("orders", order.id, using=current_transaction()),
                events.publish("orders", order.id, using=connection),
            ]
            self.assertEqual({events.jobs.get(one).state for one in ids}, {"waiting"})
            self.assertEqual({events.jobs.get(one, using=connection).state for one in ids}, {"waiting"})
        self.client.post("/orders")
        self.client.post("/later")
        self.assertFalse(Order.objects.filter(shipped=True).exists())

    def test_a_unique_message_is_new_in_each_test(self):
        self.assertEqual([events.publish_unique("mails", 1, "key").how for _ in range(2)], ["new", "kept"])

    test_a_unique_message_is_new_again = test_a_unique_message_is_new_in_each_test

    def test_each_way_to_name_a_real_database_is_memory(self):
        for given in [*settings.SPELLINGS, "django://", "django://reports", make_broker("real", settings.SPELLINGS[0])]:
            other = App(broker="memory://", brokers={"db": given}, store="db")
            self.assertIsInstance(other.broker("db"), MemoryBroker)
            SyncApp(other).publish("orders", 1, using=connection)
            SyncApp(other).publish("orders", 1, broker="db")

    async def test_a_publisher_joins_without_a_running_app(self):
        orders = Publisher("orders")
        App(publishers=[orders]).build()
        self.assertTrue(await orders.publish(1, using=connection))

    def test_commands(self):
        call_command("streamfw", "check", "shop.handlers:app", stdout=(output := io.StringIO()))
        self.assertIn("ship", output.getvalue())
        real = ("--broker", settings.SPELLINGS[0])
        for words in (["status"], ["publish", "orders", "1", *real], ["run", "shop.handlers:app", "--workers", "2"]):
            with self.assertRaises(CommandError):
                call_command("streamfw", *words, stderr=(errors := io.StringIO()))
            self.assertIn("Django's tests", errors.getvalue())

    def test_a_blocking_test_app_takes_all_publishes(self):
        before = events.publish("orders", 0)
        with SyncTestApp(app) as tb:
            self.assertEqual(events.jobs.get(before).state, "waiting")
            inside = events.publish("orders", 0)
            self.client.post("/orders")
            self.client.post("/later")
            tb.settle()
        self.assertEqual(list(Order.objects.values_list("shipped", flat=True)), [True, True])
        self.assertEqual([events.jobs.get(one).state for one in (before, inside)], ["waiting", "done"])


class WithoutDatabase(SimpleTestCase):
    def test_publishing(self):
        events.publish("orders", 1, using=connection)

    def test_overridden_settings(self):
        other = App()
        other.build()
        with override_settings(STREAMFW={"in_tests": "memory", "brokers": {"default": {"url": "sqlite:///other.db"}}}):
            SyncApp(other).publish("orders", 1)
            self.assertEqual(other.settings.in_tests, "memory")
        self.assertIsNone(other.settings.in_tests)


class Inside(TransactionTestCase):
    async def test_a_child_process_is_a_thread(self):
        await Order.objects.acreate()
        async with TestApp(app) as tb:
            await tb.publish("purges", "old")
            await tb.settle()
        self.assertEqual(await Order.objects.acount(), 0)

    async def test_all_apps_publish_to_the_test_app(self):
        other = SyncApp(App(name="other", brokers={"db": "django://"}))
        async with TestApp(app) as tb:
            for path in ("/orders", "/later"):
                await self.async_client.post(path)
                await tb.settle()
            thread = threading.Thread(target=other.publish, args=("orders", 0), kwargs={"broker": "db"})
            thread.start()
            await asyncio.to_thread(thread.join)
            await tb.settle()
            tb.assert_acked("ship", times=3)
        self.assertEqual(await Order.objects.filter(shipped=True).acount(), 2)

    @patch.object(web, "app", app)
    async def test_the_former_patch(self):
        async with TestApp(app) as tb:
            await self.async_client.post("/orders")
            await tb.settle()
        self.assertTrue((await Order.objects.aget()).shipped)

    async def test_live(self):
        if "memory" in str(connection.settings_dict["NAME"]):
            with self.assertRaisesRegex(ConfigError, "give it a file"):
                await TestApp(app, live=True).__aenter__()
            return
        async with TestApp(app, live=True) as tb:
            self.assertNotIsInstance(app.broker(), MemoryBroker)
            await self.async_client.post("/orders")
            await tb.settle()
            self.assertTrue((await Order.objects.aget()).shipped)
            await tb.publish("purges", "old")
            await tb.settle()
        self.assertEqual(await Order.objects.acount(), 0)
"""


def spellings(project):
    """The URL of the project's database, and others that mean the same."""
    server = project.server
    if server is None:
        (project.path / ".link").symlink_to(project.path)
        return [project.url, "sqlite:///db.sqlite3", "sqlite+aiosqlite:///.link/./db.sqlite3?lease=9"]
    scheme = "mariadb" if project.url.startswith("mysql") else "postgresql+psycopg"
    hosts = ("localhost", "127.0.0.1")
    return [project.url, *(f"{scheme}://other:secret@{host}:{server.port}/{server.database}" for host in hosts)]


def with_suite(project, url):
    project.settings(f"""
        STREAMFW = {{"name": "shop", "brokers": {{"default": {{"url": {url!r}}}}}}}
        SPELLINGS = {spellings(project)!r}
        DATABASES["reports"] = {{"ENGINE": "django.db.backends.sqlite3", "NAME": "reports.sqlite3"}}
    """)
    project.write({"shop/handlers.py": HANDLERS, "shop/apps.py": APPS, "shop/urls.py": VIEWS, "shop/tests.py": TESTS})
    project.write({"shop/migrations/__init__.py": "", "shop/migrations/0001_initial.py": MIGRATION})


def databases_in(project):
    return sorted(path.name for path in project.path.iterdir() if ".sqlite3" in path.name or ".db" in path.name)


TESTING = {"TESTING": "1"}
IN_A_FILE = 'DATABASES["default"]["TEST"] = {"NAME": "test.sqlite3"}'


@pytest.mark.long
@pytest.mark.cases("repetition", runner="pytest-xdist")  # another runner
@pytest.mark.parametrize(
    "runner",
    [
        "django",
        "django-fork",
        "pytest-xdist",
        pytest.param("django-spawn", marks=pytest.mark.repetition),
        pytest.param("pytest", marks=pytest.mark.repetition),
    ],
)
def test_no_real_file_is_even_created(project, runner):
    with_suite(project, "django://" if "-" in runner else project.url)
    if runner in ("django", "pytest"):
        project.settings(IN_A_FILE)
    if runner.startswith("django-"):
        method = runner.removeprefix("django-")
        project.settings(f"import multiprocessing\nmultiprocessing.set_start_method({method!r}, force=True)")
    if runner.startswith("django"):
        assert "Ran 13 tests" in project.manage("test", f"--parallel={1 + ('-' in runner)}", env=TESTING)
    else:
        project.write({"conftest.py": AFTER_THE_SESSION})
        output = project.pytest(f"-n{2 * ('-' in runner)}", env=TESTING)
        assert "13 passed" in output and "published after the session" in output, output
        assert "Traceback" not in output, output
    assert databases_in(project) == []


@pytest.mark.long
@pytest.mark.parametrize("kind", ["postgres", pytest.param("mysql", marks=pytest.mark.repetition)])
def test_a_real_server_keeps_its_rows_and_its_queue(make_project, kind):
    project = make_project(kind)
    with_suite(project, project.url)
    project.manage("migrate")
    project.sql("insert into shop_order (item, shipped) values ('real', false)")
    before = project.manage("streamfw", "status")
    assert "seeds" in before
    assert "Ran 13 tests" in project.manage("test", env=TESTING)
    assert project.sql("select item from shop_order where not shipped") == [("real",)]
    after = project.manage("streamfw", "status")
    assert "orders" not in after
    assert after.count("\n") == before.count("\n")


def test_without_our_application_and_with_other_servers(project):
    """streamfw is first imported when Django has overwritten the name of the real database."""
    project.settings(f'INSTALLED_APPS = ["shop"]\n{IN_A_FILE}')
    tests = """
        import os
        from unittest.mock import patch

        from django.db import connection, transaction
        from django.test import TransactionTestCase

        class Tests(TransactionTestCase):
            def test_using_cannot_mean_another_database(self):
                from streamfw import App
                from streamfw.integrations.sync import SyncApp
                from streamfw.errors import BrokerRefused
                from streamfw.jobs import Jobs

                url = "sqlite:///other.db"
                with transaction.atomic():
                    for app in (App(broker=url), App(brokers={"db": url}, store="db")):
                        SyncApp(app).publish("joined", 1, using=connection)
                    with self.assertRaisesRegex(BrokerRefused, "not in Django's test database.*in_tests"):
                        SyncApp(App(broker=url, components=[Jobs("joined")])).publish("joined", 1, using=connection)

            async def test_with_a_test_app_only_its_own_servers_are_replaced(self):
                from streamfw import App
                from streamfw.errors import BrokerRefused
                from streamfw.testing import TestApp

                other = App(broker="sqlite:///other.db")
                async with other.running(), TestApp(App()):
                    with self.assertRaisesRegex(BrokerRefused, "no test app replaces"):
                        await other.publish("beside", 1)
                async with TestApp(App(brokers={"db": "sqlite:///other.db"})) as tb:
                    await other.publish("named", 1)
                    tb.assert_published("named")

            def test_with_a_blocking_test_app_the_setting_keeps_a_server(self):
                from streamfw import App
                from streamfw.integrations.sync import SyncApp
                from streamfw.testing import SyncTestApp

                with SyncTestApp(App()) as tb:
                    SyncApp(App(broker="sqlite:///other.db")).publish("taken", 1)
                    with patch.dict(os.environ, STREAMFW_IN_TESTS="live"):
                        events = SyncApp(App(broker="sqlite:///other.db"))
                        events.publish("asked", 1)
                        events.close()
                tb.assert_published("taken")

            def test_it(self):
                from streamfw import App
                from streamfw.integrations.sync import SyncApp

                from streamfw.errors import BrokerRefused

                for name in ("db.sqlite3", "test.sqlite3", "other.db", "other.db"):
                    events = SyncApp(App(broker=f"sqlite:///{name}"))
                    try:
                        events.publish("orders", 1)
                    except BrokerRefused as error:
                        print(error)
                    print(name, "is", type(events.app.broker()).__name__ == "SqliteBroker")
                    events.close()
    """
    project.write({"shop/tests.py": tests})
    output = project.manage("test")
    assert "db.sqlite3 is False\ntest.sqlite3 is True\n" in output
    assert output.count("to broker 'default' (sqlite:///other.db), which") == output.count("a test publishes") == 2
    assert '"in_tests": "memory"' in output
    assert databases_in(project) == ["other.db"]
    with closing(sqlite3.connect(project.path / "other.db")) as other:
        stored = "\n".join(other.iterdump())
    assert [name for name in ("joined", "beside", "taken", "asked", "named", "orders") if f"'{name}'" in stored] == [
        "asked"
    ]


@pytest.mark.long
def test_live_needs_a_test_database_or_one_that_the_runner_has_chosen(project):
    tests = """
        import pytest
        from django.test import SimpleTestCase
        from streamfw import App
        from streamfw.errors import ConfigError
        from streamfw.testing import SyncTestApp

        @pytest.fixture(scope="session")
        def django_db_setup():
            pass

        def enter(alias):
            with SyncTestApp(App(broker=f"django://{alias}"), live=True) as tb:
                return tb.app.broker().address()

        def refused(alias):
            with pytest.raises(ConfigError, match="Django has made none: use a TransactionTestCase"):
                enter(alias)

        @pytest.mark.django_db(transaction=True, databases=["existing"])
        def test_with_an_existing_database():
            assert enter("existing").endswith("existing.data")
            refused("default")

        def test_without_a_mark():
            refused("existing")

        class Tests(SimpleTestCase):
            def test_it(self):
                refused("existing")
    """
    project.settings('DATABASES["existing"] = {"ENGINE": "django.db.backends.sqlite3", "NAME": "existing.data"}')
    project.write({"shop/tests.py": tests})
    assert "3 passed" in project.pytest()
    assert databases_in(project) == []
