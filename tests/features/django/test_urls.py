"""`django://` as the URL of a broker: its translation, the system checks, `migrate`, and one app for a project."""

import json

import pytest

from tests.features.django.projects import Project
from tests.helpers import eventually

pytestmark = pytest.mark.slow

POSTGRES = {"ENGINE": "django.db.backends.postgresql", "NAME": "shop", "USER": "ann", "PASSWORD": "p@ss/w#rd"}
MYSQL = {**POSTGRES, "ENGINE": "django.db.backends.mysql"}
LOGIN = "ann:p%40ss%2Fw%23rd@"
OWN = {"pool": True, "isolation_level": 2, "server_side_binding": True, "prepare_threshold": 5}
TRANSLATED = [
    ({**POSTGRES, "HOST": "db", "PORT": 6432, "OPTIONS": OWN}, f"postgres://{LOGIN}db:6432/shop"),
    ({**POSTGRES, "HOST": "/run/pg", "PORT": "5433"}, f"postgres://{LOGIN}/shop?host=/run/pg&port=5433"),
    ({**POSTGRES, "HOST": "a,::1", "PORT": "1,2"}, f"postgres://{LOGIN}a:1,[::1]:2/shop"),
    (
        {**POSTGRES, "OPTIONS": {"sslmode": "require", "options": "-c a=b", "assume_role": "owner"}},
        f"postgres://{LOGIN}/shop?sslmode=require&options=-c%20a%3Db&role=owner",
    ),
    (
        {"ENGINE": "django.contrib.gis.db.backends.postgis", "OPTIONS": {"service": "shop", "passfile": ".pgpass"}},
        "postgres://?service=shop&passfile=.pgpass",
    ),
    ({**POSTGRES, "ENGINE": "engine"}, f"postgres://{LOGIN}/shop"),
    (
        {**MYSQL, "HOST": "/run/my.sock", "OPTIONS": {"init_command": "SET a=1", "charset": "utf8mb4"}},
        f"mysql://{LOGIN}localhost/shop?unix_socket=/run/my.sock",
    ),
    ({**MYSQL, "HOST": "db", "OPTIONS": {"ssl_mode": "REQUIRED"}}, f"mysql://{LOGIN}db/shop?ssl_mode=required"),
    (
        {**MYSQL, "HOST": "db", "OPTIONS": {"ssl": {"ca": "ca.pem"}}},
        f"mysql://{LOGIN}db/shop?ca=ca.pem&ssl_mode=verify_ca",
    ),
    ({"ENGINE": MYSQL["ENGINE"], "OPTIONS": {"read_default_file": "my.cnf"}}, "mysql://bob:a%20b@db:3307/shop"),
    (
        {"ENGINE": "django.db.backends.sqlite3", "NAME": "file:/a%20b.db?cache=private", "OPTIONS": {"timeout": 30}},
        "sqlite:////a%20b.db?busy_timeout=30",
    ),
]


@pytest.mark.long
def test_settings_become_urls(project):
    project.settings(f"DATABASES |= {{str(place): one for place, one in enumerate({[one for one, _ in TRANSLATED]})}}")
    project.write({"my.cnf": '[client]\nhost=db\nport=3307\nuser=bob\npassword="a b"\ndatabase=shop\nskip-x\n'})
    project.write({"engine/__init__.py": "", "engine/base.py": "from django.db.backends.postgresql.base import *"})
    output = project.script(f"""
        import json
        from django.db import connections
        from streamfw import App
        from streamfw.errors.missing_url import MissingUrl
        from streamfw.integrations.django.configured_brokers import ConfiguredBroker
        from streamfw.integrations.django.urls import url_of

        urls = [url_of(f"django://{{place}}") for place in range({len(TRANSLATED)})]
        for place, url in enumerate(urls):
            if "ca.pem" not in url:
                assert "w%23rd" not in repr(App(broker=f"django://{{place}}").broker())
        assert App(broker="django://0?schema=mine").broker().schema == "mine"
        paths = {{"-c search_path=Ann,public": "streamfw_ann", "-csearch_path=public,ann": "streamfw"}}
        paths[r'-c a=b --search-path="$user",\\ "A\\ b" -c c=d'] = "streamfw_A b"
        for path, schema in paths.items():
            connections.settings["0"]["OPTIONS"] = {{"options": path}}
            assert App(broker="django://0").broker().schema == schema, path
        assert ConfiguredBroker("", "django://0", {{"schema": "mine"}}).make().schema == "mine"
        assert "django://" in str(MissingUrl([]))
        print(json.dumps(urls))
    """)
    assert json.loads(output) == [url for _, url in TRANSLATED]


@pytest.mark.long
def test_system_checks_name_what_is_unsupported(project):
    urls = ["django://", "django://missing", "django://dummy", "django://odd", "django://old", "django://u:p@ss@host"]
    project.settings(f"""
        DATABASES["dummy"] = {{"ENGINE": "django.db.backends.dummy"}}
        DATABASES["odd"] = { ({**POSTGRES, "OPTIONS": {"requirepeer": "root"}})!r}
        DATABASES["old"] = { ({**POSTGRES, "ENGINE": "engine"})!r}
        STREAMFW = {{"brokers": {{f"b{{place}}": {{"url": url}} for place, url in enumerate({urls})}}}}
    """)
    engine = """
        import types
        from django.db.backends.postgresql import base

        class DatabaseWrapper(base.DatabaseWrapper):
            Database = types.ModuleType("pg8000")
    """
    project.write({"engine/__init__.py": "", "engine/base.py": engine})
    output = project.manage("check", code=1)
    for text in ("has no 'missing'", "backends.dummy'; a broker needs", "'requirepeer'", "driver pg8000", "no login"):
        assert text in output
    assert "'transaction_mode': 'IMMEDIATE'" in output
    assert "p@ss" not in output
    assert "w%23rd" not in output


HANDLERS = """
import os

from django.db import connection

from shop.models import Order
from streamfw import App, current_transaction, subscriber
from streamfw.integrations.sync import SyncApp
from streamfw.jobs import Jobs


@subscriber("orders", transactional=True)
def ship(item: str) -> None:
    Order.objects.create(item=f"{item} {getattr(connection, 'transaction_mode', 'IMMEDIATE')}")
    events.publish("shipped", item, broker="db", using=current_transaction())  # a second name of its database


async def lifespan():
    assert os.environ.get("WORKER")
    yield


brokers = {"default": "django://", "db": "django://"}
app = App(ship, name="default", brokers=brokers, store="db", components=[Jobs("orders")], lifespan=lifespan)
events = SyncApp(app)
"""
SEED = """
from django.db import migrations


def publish(apps, editor):
    from shop.handlers import events

    events.publish("orders", "seed", using=editor.connection)


class Migration(migrations.Migration):
    operations = [migrations.RunPython(publish, atomic=True)]
"""
VIEW = """
from django.core.management import call_command
from django.db import connection, transaction
from shop.handlers import app, events
from streamfw import current_transaction

call_command("flush", interactive=False)
call_command("inspectdb")
call_command("migrate", check_unapplied=True)
events.publish("orders", "outside", using=current_transaction())
with transaction.atomic():
    events.publish("orders", "inside", using=current_transaction())
assert not app.build().subscribers and getattr(connection, "transaction_mode", None) is None
events.close()
assert app.build().subscribers
"""


@pytest.mark.long
@pytest.mark.cases("repetition", kind=["postgres", "mysql"])  # another database
@pytest.mark.parametrize("kind", ["sqlite", "postgres", "mysql"])
async def test_one_app_serves_migrations_views_and_the_worker(make_project, kind):
    project = make_project(kind)
    project.settings('INSTALLED_APPS += ["seeds"]')
    project.write({"shop/handlers.py": HANDLERS, "seeds/migrations/__init__.py": "", "seeds/migrations/0001.py": SEED})
    assert "The tables of streamfw are up to date" in project.manage("migrate", "--run-syncdb")
    project.script(VIEW)
    assert project.sql("select item from shop_order") == []
    options = ["--workers", "2"] if kind == "sqlite" else []
    with project.running("streamfw", "run", "shop.handlers:app", *options, env={"WORKER": "1"}):
        await eventually(lambda: len(project.sql("select item from shop_order")) == 3)
    items = {item for (item,) in project.sql("select item from shop_order")}
    assert items == {f"{item} IMMEDIATE" for item in ("seed", "outside", "inside")}


@pytest.mark.long
def test_only_a_database_with_a_broker_gets_tables(project):
    project.settings("""
        DATABASES["reports"] = {"ENGINE": "django.db.backends.sqlite3", "NAME": "reports.sqlite3"}
        STREAMFW = {"brokers": {"default": {"url": "django://reports"}}}
    """)
    output = project.script("""
        from django.core.management import call_command
        from django.db import connections

        def has_tables(alias):
            return "streamfw_format" in connections[alias].introspection.table_names()

        call_command("migrate")
        call_command("migrate", database="reports", plan=True)
        assert not has_tables("default") and not has_tables("reports")
        call_command("migrate", database="reports")
        assert not has_tables("default") and has_tables("reports")
        call_command("streamfw", "publish", "orders", "1")
        call_command("streamfw", "status")
    """)
    assert "orders" in output


@pytest.mark.long
@pytest.mark.postgres15
def test_tls_and_an_assumed_role_on_a_real_server(tmp_path, database15):
    project = Project(tmp_path, database15.as_superuser())
    tls = {"sslmode": "verify-full", "sslrootcert": str(database15.ca)}
    options = {**tls, "assume_role": database15.user, "options": "-c lock_timeout=60s"}
    project.settings(f"""
        DATABASES["default"]["OPTIONS"] = {options!r}
        STREAMFW = {{"brokers": {{"default": {{"url": "django://"}}}}}}
    """)
    output = project.script("""
        from django.core.management import call_command
        from django.db import connection, transaction
        from streamfw import App
        from streamfw.integrations.sync import SyncApp

        call_command("migrate")
        with transaction.atomic():
            SyncApp(App()).publish("orders", 1, using=connection)
        call_command("streamfw", "status")
        call_command("streamfw", "dlq", "list", "orders.dead")
    """)
    assert "orders" in output
    owner = "select nspowner::regrole::text from pg_namespace where nspname = 'streamfw'"
    assert project.sql(owner) == [(database15.user,)]


def test_rarer_options_and_those_that_a_broker_cannot_use(project):
    sqlite, mysql = {"ENGINE": "django.db.backends.sqlite3"}, {**MYSQL, "HOST": "db"}
    expected = [
        (
            {**POSTGRES, "HOST": "db", "OPTIONS": {"hostaddr": "10.0.0.7", "connect_timeout": 0}},
            f"postgres://{LOGIN}10.0.0.7/shop",
        ),
        ({**POSTGRES, "OPTIONS": {"options": "-csearch_path=$user"}}, "shop?options=-csearch_path%3D%24user"),
        ({**mysql, "OPTIONS": {"ssl_disabled": True}}, "db/shop?ssl_mode=disabled"),
        ({**mysql, "OPTIONS": {"ssl_verify_identity": True}}, "db/shop?ssl_mode=verify_identity"),
        ({**mysql, "USER": "", "PASSWORD": ""}, "mysql://carol@db/shop"),
        ({**mysql, "OPTIONS": {"ssl": "on"}}, "a dict with the files 'ca', 'cert' and 'key' is needed"),
        ({**mysql, "OPTIONS": {"read_default_file": "absent.cnf"}}, "'absent.cnf', which cannot be read as options"),
        ({**sqlite, "NAME": "file:/a.db?mode=ro"}, "is read-only, and a broker writes"),
        ({"ENGINE": "no.such.engine"}, "'no.such.engine', which Django cannot load"),
    ]
    project.settings(f"DATABASES |= {{str(place): one for place, one in enumerate({[one for one, _ in expected]})}}")
    output = project.script(f"""
        import os
        from streamfw.integrations.django.urls import url_of

        os.environ["LOGNAME"] = "carol"
        for place in range({len(expected)}):
            try:
                print(url_of(f"django://{{place}}"))
            except ValueError as error:
                print(error)
    """)
    for line, (_, end) in zip(output.splitlines(), expected, strict=True):
        assert line.endswith(end)
