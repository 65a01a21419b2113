"""The how-to pages do what they say. Alembic, Sentry and python-dotenv judge their own pages."""

import asyncio
import importlib
import os
import re
import shutil
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from types import ModuleType

import httpx
import pytest
import sqlalchemy
import yaml
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from streamfw import App, subscriber
from streamfw.app.exit_deadline import CLOSE_GRACE_SECONDS, STALL_GRACE_SECONDS
from streamfw.config.settings import Settings
from streamfw.testing import TestApp
from tests.helpers import PATIENCE, eventually, eventually_blocking
from tests.services.postgres import Postgres

from .blocks import ROOT, Page
from .test_docs import empty_directory  # noqa: F401
from .test_examples import URL, free_port, run

pytestmark = pytest.mark.usefixtures("empty_directory")
HERE = Path()


def written(name: str) -> Page:
    page = Page(ROOT / "docs" / f"{name}.md")
    page.write(HERE)
    return page


def module_of(name: str, stem: str) -> ModuleType:
    written(name)
    sys.modules.pop(stem, None)
    return importlib.import_module(stem)


def python(*command: str, **environ: str) -> str:
    return run(HERE, *command, PYTHONPATH=str(ROOT), **environ)


def sql(statement: str) -> list[tuple[object, ...]]:
    with closing(sqlite3.connect("shop.db")) as file, file:
        return file.execute(statement).fetchall()


async def test_a_publish_commits_with_the_session(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(URL, "sqlite:///shop.db")
    sql("create table sale (id integer primary key)")
    orders = module_of("how-to/publish-in-a-transaction", "orders")
    engine = create_async_engine("sqlite+aiosqlite:///shop.db")
    async with AsyncSession(engine) as session:
        await orders.place(session, 1)
    await engine.dispose()
    assert sql("select (select count(*) from sale), count(*) from streamfw_message") == [(1, 1)]


def test_the_app_with_joined_sessions_builds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(URL, "postgres://localhost/shop")
    assert len(module_of("databases/joined-sessions", "shop").app.build().subscribers) == 1


async def test_an_error_that_no_retry_mends_is_a_dead_letter_at_once() -> None:
    async with TestApp(module_of("how-to/retry", "payments").app, raise_errors=False) as tb:
        await tb.publish("payments", -1)
        await tb.settle()
        assert [one.message.attempt for one in tb.dead_letters("payments")] == [1]


@pytest.mark.slow
async def test_a_repaired_letter_reaches_only_the_group_that_failed(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv(URL, "sqlite:///shop.db")
    billed = []

    @subscriber("orders")
    async def bill(city: str) -> None:
        billed.append(city)

    broken = module_of("how-to/retry", "shipping")
    broken.CORRECTIONS.clear()
    async with App(bill, name="billing").running() as billing:
        async with TestApp(broken.app, live=True, raise_errors=False, timeout=PATIENCE) as tb:
            await tb.publish("orders", "Berln")
            await tb.settle()
            tb.assert_dead_lettered("ship", times=1)
        command = written("how-to/retry").blocks[-1].code.removeprefix("$ streamfw").split()
        await asyncio.to_thread(python, "-m", "streamfw.cli", *command, **{URL: "sqlite:///shop.db"})
        async with module_of("how-to/retry", "shipping").app.running():
            await eventually(lambda: "depot 1" in capsys.readouterr().out)
        await billing.publish("orders", "last")  # behind any second copy
        await eventually(lambda: "last" in billed)
    assert billed == ["Berln", "last"]


def test_a_script_publishes_without_starting_the_worker() -> None:
    written("handlers/publishing")
    Path("shop.py").write_text(
        "from streamfw import App\ndef lifespan(): raise AssertionError\napp = App(lifespan=lifespan)"
    )
    python("script.py", **{URL: "sqlite:///shop.db"})
    assert sql("select count(*) from streamfw_message") == [(1,)]


@pytest.mark.sampled
@pytest.mark.parametrize("body", ["4111 1111", {"card": "4111 1111"}, b"4111 1111"])
async def test_the_log_has_no_bodies(body: object, caplog: pytest.LogCaptureFixture) -> None:
    @subscriber("cards", attempts=2)
    async def charge(card: str) -> None:
        raise ConnectionError

    caplog.set_level("DEBUG", "streamfw")
    async with TestApp(App(charge), raise_errors=False) as tb:
        await tb.publish("cards", body)
        await tb.advance(60)
    assert "cards.dead" in caplog.text
    assert "4111 1111" not in caplog.text + str([vars(record) for record in caplog.records])


async def test_the_schedule_fires() -> None:
    async with TestApp(module_of("jobs/schedules", "shop").app) as tb:
        await tb.advance(600)
        tb.assert_acked("clean", times=2)


async def test_a_view_gets_the_result_of_its_job(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(URL, "sqlite:///shop.db")
    exports = module_of("jobs/results", "exports")
    view = "from views import *; print(download(start_export(3)))"
    async with exports.app.running():
        assert "report.pdf" in await asyncio.to_thread(python, "-c", view, **{URL: "sqlite:///shop.db"})
        job = await exports.app.publish("exports", 3)
        assert await exports.jobs.result(job, str, timeout=PATIENCE) == "report.pdf"
        assert (await exports.jobs.get(job)).state == "done"


async def test_a_large_customer_delays_no_other() -> None:
    async with TestApp(App(module_of("handlers/rate-and-concurrency-limits", "crm").sync)) as tb:
        for customer in ["large"] * 25 + ["small"]:
            await tb.publish("sync", customer, key=customer)
        await tb.settle()
        assert sorted(one.value for one in tb.assert_acked("sync")) == ["large"] * 10 + ["small"]
        await tb.advance(120)
        tb.assert_acked("sync", times=26)


async def test_a_repeated_webhook_is_handled_once() -> None:
    once = module_of("how-to/duplicates", "once")
    sql("create table sale (id integer)")
    sales = module_of("databases/transactions", "sales")
    app = App(sales.sell, once.mail, once.hook, name="default", broker="sqlite:///shop.db")
    async with TestApp(app, live=True, timeout=60) as tb:
        await tb.publish("orders", 1)
        for _ in range(2):
            await tb.publish("hooks", {"action": "opened"}, message_id="72d3162e")
            await tb.settle()
        assert sum(one.value for one in app.metrics() if one.name == "streamfw_component_duplicates") == 1
    assert sql("select id from sale") == [(1,)]


def dropped_by_alembic(url: str, include_name: Callable[..., bool] | None, schemas: bool = False) -> set[str]:
    """Return the tables that a revision would drop without our plugin, if the models had none."""
    plugins = ["alembic.autogenerate.*", "~alembic.autogenerate.streamfw"]
    engine = sqlalchemy.create_engine(url, poolclass=sqlalchemy.NullPool)
    with engine.begin() as connection:
        connection.exec_driver_sql("create table if not exists obsolete (id integer)")
        context = MigrationContext.configure(
            connection, opts={"include_name": include_name, "include_schemas": schemas, "autogenerate_plugins": plugins}
        )
        return {one[1].name for one in compare_metadata(context, sqlalchemy.MetaData()) if one[0] == "remove_table"}


@pytest.mark.filterwarnings("ignore::sqlalchemy.exc.SAWarning", "ignore::UserWarning")  # about indexes of expressions
async def test_alembic_keeps_our_tables_on_sqlite() -> None:
    async with App(broker="sqlite:///shop.db").running():
        pass
    assert "streamfw_message" in dropped_by_alembic("sqlite:///shop.db", None)
    assert dropped_by_alembic("sqlite:///shop.db", module_of("operating/running", "env").include_name) == {"obsolete"}


@pytest.mark.postgres
@pytest.mark.filterwarnings("ignore::sqlalchemy.exc.SAWarning", "ignore::UserWarning")
@pytest.mark.usefixtures("migrated")
def test_alembic_keeps_our_tables_on_postgres(database: Postgres) -> None:
    url = re.sub(r"^\w+", "postgresql+psycopg", database.dsn)
    assert dropped_by_alembic(url, None) == {"obsolete"}
    assert "message" in dropped_by_alembic(url, None, schemas=True)
    assert dropped_by_alembic(url, module_of("operating/running", "env").include_name, schemas=True) == {"obsolete"}


@pytest.mark.slow
def test_dotenv_configures_a_command() -> None:
    written("operating/running")
    shutil.copy(ROOT / "examples/deploy/shop.py", HERE)
    assert "shop.db" in python("-m", "dotenv", "run", "--", sys.executable, "-m", "streamfw.cli", "check", "shop:app")
    Path("shop.py").write_text(f"import dotenv\ndotenv.load_dotenv()\n{Path('shop.py').read_text()}")
    python("-m", "streamfw.cli", "publish", "orders", "1", "--app", "shop:app")
    assert sql("select count(*) from streamfw_message") == [(1,)]


WITH_SENTRY = """
import asyncio, functools, logging.handlers, sentry_sdk
from sentry_sdk.integrations.dedupe import DedupeIntegration
from streamfw import App, Batch, Retry, subscriber
from streamfw.testing import TestApp

events = []

class InMemory(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        events.extend(filter(None, [envelope.get_event()]))

sentry_sdk.init = functools.partial(sentry_sdk.init, transport=InMemory(), auto_enabling_integrations=False)
from reporting import report

@subscriber("orders", attempts=2)
def ship(order: str) -> None:
    sentry_sdk.set_tag(order, "seen")
    if order == "later":
        raise Retry(after=3600)
    raise KeyError(order)

@subscriber("audit", batch=Batch(5))
async def audit(orders: list[str]) -> None:
    raise OSError(orders)

@subscriber("slow", attempts=1, timeout=5)
async def slow(order: str) -> None:
    await asyncio.Event().wait()

async def main():
    async with TestApp(App(ship, audit, slow, middleware=[report]), raise_errors=False, timeout=60) as tb:
        async def reported(name, payload, seconds=0):
            events.clear()
            await tb.publish(name, payload, message_id=str(payload))
            await tb.settle()
            await tb.advance(seconds)
            await tb.settle()
            return events

        assert await reported("orders", "later") == []
        first, second, dead = await reported("orders", "tea", 2)
        error = first["exception"]["values"][-1]
        assert (error["type"], error["stacktrace"]["frames"][-1]["function"]) == ("KeyError", "ship")
        assert first["tags"] == {"name": "orders", "message_id": "tea", "attempt": 1, "tea": "seen"}, first["tags"]
        assert second["tags"]["attempt"] == 2 and "orders.dead" in dead["logentry"]["params"]
        undecodable, dead = await reported("orders", 7)
        assert undecodable["exception"]["values"][-1]["type"] == dead["extra"]["error_type"] == "DecodeError"
        assert [one["extra"]["source"] for one in await reported("slow", "tea", 10)] == ["slow"]
        assert [one["tags"]["name"] for one in await reported("audit", "tea")] == ["audit"]

log = logging.handlers.BufferingHandler(1000)
logging.getLogger("streamfw").addHandler(log)
asyncio.run(main())
assert log.buffer
warned = [one.getMessage().partition("(")[0] for one in log.buffer if "context variables" in one.getMessage()]
sets_a_variable_per_error = hasattr(DedupeIntegration(), "_last_seen")
assert warned == (["ship", "audit"] if sets_a_variable_per_error else []), warned
"""


@pytest.mark.slow
def test_sentry_gets_failures_and_dead_letters() -> None:
    written("how-to/sentry")
    python("-c", WITH_SENTRY, SENTRY_DSN="")


def test_every_deployment_follows_the_rule_for_the_grace_period() -> None:
    rule = (ROOT / "docs/operating/stopping.md").read_text()
    [(margin, total)] = re.findall(r"`drain_timeout` plus (\d+) seconds.*, so (\d+) seconds by default", rule)
    assert int(total) == Settings().drain_timeout + int(margin)
    assert int(margin) > CLOSE_GRACE_SECONDS + STALL_GRACE_SECONDS

    files = [ROOT / "docs/operating/running.md", *ROOT.glob("examples/deploy/compose.*.yaml")]
    setting = r"(?:terminationGracePeriodSeconds: |TimeoutStopSec=|stop_grace_period: )(\d+)"
    assert [seconds for file in files for seconds in re.findall(setting, file.read_text())] == 5 * [total]


@pytest.mark.slow
@pytest.mark.postgres
def test_the_pod_starts_answers_its_probes_and_drains(database: Postgres) -> None:
    """No cluster runs here. The commands of the manifest do, with the variables that Kubernetes sets."""
    pod = yaml.safe_load(written("operating/running").file("worker.yaml"))["spec"]["template"]["spec"]
    [migrate], [worker], port = pod["initContainers"], pod["containers"], free_port()
    shutil.copy(ROOT / "examples/deploy/shop.py", HERE)
    environ = {URL: database.dsn, "STREAMFW_UI_SERVICE_HOST": "10.0.0.11", "STREAMFW_UI_PORT": "tcp://10.0.0.11:80"}
    assert migrate["command"][0] == worker["command"][0] == "streamfw"
    python("-m", "streamfw.cli", *migrate["command"][1:], **environ)
    probes = [probe["httpGet"] for name, probe in worker.items() if name.endswith("Probe")]
    [address] = {f"0.0.0.0:{probe['port']}" for probe in probes}
    words = worker["command"][1:]
    words[words.index(address)] = f"127.0.0.1:{port}"

    def passes() -> bool:
        with suppress(httpx.TransportError):
            return all(httpx.get(f"http://127.0.0.1:{port}{probe['path']}").is_success for probe in probes)
        return False

    environ |= {"PYTHONPATH": str(ROOT)}
    with subprocess.Popen([sys.executable, "-m", "streamfw.cli", *words], env=os.environ | environ) as process:
        try:
            eventually_blocking(passes, 90, "all probes pass")
        finally:
            process.send_signal(signal.SIGTERM)
    assert process.returncode == 0


def test_troubleshooting_quotes_texts_of_the_product() -> None:
    rows = re.findall(r"^\| (.*?) \|", (ROOT / "docs/troubleshooting.md").read_text(), re.MULTILINE)
    quoted = {text for row in rows for text in re.findall(r"`(.*?)`", row)}
    source = "".join(file.read_text() for file in ROOT.glob("streamfw*/**/*.py"))
    assert len(quoted) > 20
    with pytest.raises(TypeError) as called:
        App()("the web application")
    with pytest.raises(AttributeError) as delayed:
        subscriber("orders")(lambda order: None).delay(1)
    in_two_parts = "outbox.default"  # the code joins it, although a docstring may quote it
    of_python = {str(called.value), str(delayed.value)}
    assert {text for text in quoted if text not in source} - {in_two_parts} == of_python
