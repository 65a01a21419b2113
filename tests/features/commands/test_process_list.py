"""Processes report to their database, where `status` and the dashboard find them."""

import asyncio
import json
import os
import re
import signal
import sqlite3
import sys
import zlib
from contextlib import AsyncExitStack, closing, suppress
from functools import partial
from types import SimpleNamespace

import pytest

from streamfw import App, Backoff, __version__, subscriber
from streamfw.administration import findings, stored_reports
from streamfw.app import process_report
from streamfw.cli import status as status_command
from streamfw.contracts.store.processes import ProcessStore
from streamfw.dashboard.process_watcher import ThisProcess
from streamfw.engine.health import blocked_messages
from streamfw.errors import Blocked
from tests.core.cli_rig import starting
from tests.core.kept_broker import runner
from tests.features.dashboard.kit import text_of, visiting
from tests.features.jobs.kit import store_url
from tests.helpers import eventually
from tests.services.pgbouncer import pgbouncer

on_databases = pytest.mark.parametrize("kind", ["sqlite", "postgres", "mysql"])


@pytest.fixture(autouse=True)
def quickly(monkeypatch):
    for name in ("REPORT_INTERVAL_SECONDS", "CHECK_INTERVAL_SECONDS", "REFUSED_RETRY_SECONDS"):
        monkeypatch.setattr(process_report, name, 0.05)
    monkeypatch.setattr(process_report, "_REMOVE_TIMEOUT_SECONDS", 30)
    monkeypatch.setitem(sys.modules, "listed_shop", SimpleNamespace())


@pytest.fixture
def kind():
    return "sqlite"


@pytest.fixture
def url(kind, request):
    return store_url(kind, request)


def shop(url=None, name="shop", **options):
    @subscriber("orders", workers=3, backoff=Backoff(first=600, max=600))
    async def ship(order: int) -> None:
        if order < 0:
            raise ValueError("card 4711 at https://shop:hunter2@bank.example")

    return App(ship, name=name, broker=url, **options)


async def status(app, *words):
    sys.modules["listed_shop"].app = app
    code, out, error = await asyncio.to_thread(runner(), "status", "--app", "listed_shop:app", *words)
    assert code == 0, error
    return out


async def until_listed(app, condition=bool, broker="default"):
    async def holds():
        return condition(await stored_reports.read_stored_reports(app.connection(broker), "shop", broker))

    await eventually(holds)


def is_in(state):
    return lambda listed: (
        [one.diagnosis.state for row in listed for one in row.report.activity.without_relays] == [state]
    )


@on_databases
async def test_a_process_is_listed_until_its_drain(url):
    async with shop(url).running() as app:
        await until_listed(app, is_in("idle"))
        out = await status(shop(url))
        assert re.search(rf"{os.getpid()} +{re.escape(__version__)} .* 1 +0/3 +ready +orders \(shop\)", out), out
        assert json.loads(await status(shop(url), "--json"))[0]["state"] == "idle"
        assert "idle" in (await asyncio.to_thread(runner(), "status", "--broker", url))[1]
        assert "Processes" not in await status(shop(url, "bank"))
    assert "Processes" not in await status(shop(url))
    assert json.loads(await status(shop(url), "--json"))[0]["state"] == "unknown"


@pytest.mark.pgbouncer
@pytest.mark.postgres
async def test_behind_a_pooler(database, migrated):
    with pgbouncer(database, "transaction") as pooled:
        await test_a_process_is_listed_until_its_drain(pooled.dsn)


@on_databases
async def test_a_silent_process_is_named_and_then_forgotten(url, monkeypatch):
    async with shop(url).running() as app:
        await until_listed(app)
        monkeypatch.setattr(stored_reports, "SILENT_AFTER_SECONDS", -1)
        out = await status(shop(url))
        assert ") is silent. Its last report" in out and "stopped" in out
        monkeypatch.setattr(stored_reports, "REPORT_LIFETIME_SECONDS", -1)
        assert "is silent" not in await status(shop(url))


@pytest.mark.slow
@on_databases
async def test_a_killed_worker_and_its_queues_are_one_finding(url, monkeypatch):
    async with shop(url).running() as app:
        await until_listed(app, is_in("idle"))
        (last,) = await ProcessStore.of(app.connection()).processes()
        killed = app.snapshot().run_id
    monkeypatch.setattr(
        stored_reports.StoredReport, "is_silent", property(lambda one: one.report.activity.run_id == killed)
    )
    async with app.running(subscribe=False):
        await ProcessStore.of(app.connection()).note_process(killed, last.report)
        await app.publish_many("orders", [1, 2])

    out = await status(shop(url))
    (finding,) = [line for line in out.splitlines() if line.endswith(".")]
    assert re.search(r"is silent.*orders \(shop\) has 2 messages waiting", finding)
    assert "unknown" not in out
    async with visiting(shop(url)) as visitor:

        async def overview():
            text = text_of(await visitor.get("/"))
            return "orders (shop) has 2 messages waiting" in text and text

        page = await eventually(overview)
        assert "1 problem" in page and "--process" not in page
        assert "<td>orders (shop)</td>" in (await visitor.get("/subscribers")).text

    async with app.running():
        await until_listed(app, lambda listed: sum(bool(one.report.activity.subscribers) for one in listed) == 2)
        out = await status(shop(url))
    assert "is silent" in out and "Start a worker" not in out


async def test_a_queue_of_several_killed_workers_is_named_once(url, monkeypatch):
    async with shop(url).running() as app, shop(url).running():
        await until_listed(app, lambda listed: len(listed) == 2)
        monkeypatch.setattr(stored_reports, "SILENT_AFTER_SECONDS", -1)
        out = await status(shop(url))
    assert (out.count("is silent"), out.count("Start a worker")) == (2, 1)


@on_databases
async def test_a_worker_without_reports_has_taken_over(url, monkeypatch):
    async with shop(url).running() as app:
        await until_listed(app)
        listed = stored_reports.StoredReport
        monkeypatch.setattr(stored_reports, "StoredReport", lambda age, report: listed(age + 3600, report))
        out = await status(shop(url))
    assert "is silent" in out
    assert "stopped" not in out and "Start a worker" not in out


@pytest.mark.slow
async def test_the_dashboard_has_rates_and_shows_text_as_text(url, monkeypatch):
    monkeypatch.setattr("socket.gethostname", lambda: "<script>pod\x1b[2J")
    async with shop(url).running() as app, visiting(shop(url)) as visitor:

        async def has_rate():
            await app.publish("orders", 1)
            return re.search(r'"Handled /s"><b>[\d.]*[1-9]', (await visitor.get("/subscribers")).text)

        await eventually(has_rate)
        page = await visitor.get("/subscribers")
        assert "&lt;script&gt;pod" in page.text and "<script>pod" not in page.text
        assert __version__ in text_of(page)
        assert "\x1b" not in page.text + await status(shop(url))


async def test_the_dashboard_counts_whole_attempts(url):
    async with shop(url).running() as app, visiting(shop(url)) as visitor:
        found = []

        async def names_failures():
            await app.publish_many("orders", [-1] * 5)
            found.extend(re.findall(r"\S+ of \S+ attempts failed", text_of(await visitor.get("/subscribers"))))
            return found

        await eventually(names_failures)
    assert "." not in found[0]


async def test_status_keeps_an_error_that_the_row_withholds_and_the_broker_knows(url, tmp_path, monkeypatch):
    monkeypatch.setattr(blocked_messages, "BLOCKED_AFTER_SECONDS", 0)

    @subscriber("mails")
    async def mail(order: int) -> None: ...

    @subscriber("orders", broker="far", backoff=Backoff(first=600, max=600))
    async def ship(order: int) -> None:
        raise Blocked("no room for parcels")

    brokers = {"default": url, "far": f"sqlite:///{tmp_path}/far.db"}
    async with App(mail, ship, name="shop", brokers=brokers).running() as app:
        await app.publish("orders", 1, broker="far")
        await eventually(lambda: app.snapshot().subscribers[1].counters["settled"])
        await until_listed(app, lambda listed: listed and "blocked" in str(listed[0].report.health))
        assert re.search("is blocked.*no room for parcels", await status(App(mail, ship, name="shop", brokers=brokers)))


async def test_a_process_that_is_known_both_ways_counts_once(url, monkeypatch):
    async with shop(url).running() as app, shop(url).running():  # with the same host and pid, as in containers
        await until_listed(app, lambda listed: len(listed) == 2)
        monkeypatch.setattr("streamfw.cli.status._reports_at", {"1": await ThisProcess(app).reports()}.get)
        assert (await status(shop(url), "--process", "1")).count(__version__) == 2


@pytest.mark.parametrize("is_local", [True, False])
async def test_the_row_has_no_password_and_nothing_of_another_brokers_messages(url, is_local):
    async with shop(brokers={"default": url if is_local else "memory://", "db": url}, store="db").running() as app:
        await app.publish("orders", -1, key="alice", message_id="order-one")
        await until_listed(app, is_in("retrying"), "db")
        (stored,) = await ProcessStore.of(app.connection("db")).processes()
    text = zlib.decompress(stored.report).decode()
    assert "hunter2" not in text
    assert [word in text for word in ("alice", "order-one", "card 4711")] == [is_local] * 3


async def test_one_setting_turns_it_off(url, monkeypatch):
    monkeypatch.setenv("STREAMFW_LIST_PROCESS", "false")
    async with shop(url, "bank").running():
        monkeypatch.delenv("STREAMFW_LIST_PROCESS")
        async with shop(url).running() as app:
            await until_listed(app, lambda listed: listed and listed[0].report.activity.uptime > 0.3)
            assert len(await ProcessStore.of(app.connection()).processes()) == 1


@pytest.mark.parametrize("kind", ["postgres"])
async def test_without_the_right_it_says_so_once(url, database, caplog):
    sql = await database.connect()
    await sql.execute("revoke update on streamfw.process from current_user")
    await sql.close()
    async with shop(f"{url}&auto_migrate=false").running() as app:
        await eventually(lambda: caplog.records and app.snapshot().uptime > 0.5)
        await app.publish("orders", 1)
        await eventually(lambda: app.snapshot().subscribers[0].counters["acked"])
        assert app.health().ok
    (warning,) = [record.getMessage() for record in caplog.records if record.levelname != "INFO"]
    assert "grant" in warning


@pytest.mark.parametrize("kind", ["postgres"])
async def test_a_locked_table_holds_up_neither_delivery_nor_status(url, database):
    patient = f"{url}&command_timeout=600"
    async with shop(patient).running() as app:
        await until_listed(app)
        sql = await database.connect()
        try:
            await sql.execute("begin; lock streamfw.process")
            await app.publish("orders", 1)
            await eventually(lambda: app.snapshot().subscribers[0].counters["acked"] and app.health().ok)
            assert "orders" in await asyncio.wait_for(status(shop(patient)), 30)
        finally:
            await sql.close()


@pytest.mark.slow
async def test_reports_go_on_during_a_long_transaction_of_sqlite(url, tmp_path):
    async with shop(url).running() as app:
        await until_listed(app)
        with closing(sqlite3.connect(tmp_path / "q.db", check_same_thread=False)) as other:
            await asyncio.to_thread(other.execute, "begin immediate")
            locked_at = app.snapshot().uptime
            await until_listed(app, lambda listed: listed[0].report.activity.uptime > locked_at)
    assert not list(tmp_path.glob("q.db-process-*"))


async def test_a_transaction_of_sqlite_may_write_after_it_has_read_beside_an_idle_worker(url, tmp_path):
    async with shop(url).running() as app:
        await until_listed(app, is_in("idle"))
        with closing(sqlite3.connect(tmp_path / "q.db", isolation_level=None)) as script:
            script.executescript("create table total (n); begin; select * from total")
            read_at = app.snapshot().uptime
            await until_listed(app, lambda listed: listed[0].report.activity.uptime > read_at)

            def has_written():
                with suppress(sqlite3.OperationalError):  # an empty claim has the lock for a moment
                    return script.execute("insert into total values (1)").rowcount

            await eventually(has_written)


async def test_a_file_that_cannot_be_written_is_named_once(url, tmp_path, caplog):
    async with shop(url).running() as app:
        (obstacle := tmp_path / f"q.db-process-{app.snapshot().run_id}").unlink(missing_ok=True)
        obstacle.mkdir()
        await eventually(lambda: "cannot list this process" in caplog.text)
        assert app.health().ok
        obstacle.rmdir()
        await until_listed(app)
    assert caplog.text.count("create files beside its database") == 1


async def test_a_pause_is_reported_before_the_next_report_is_due(url, monkeypatch):
    monkeypatch.setattr(process_report, "REPORT_INTERVAL_SECONDS", 600)
    async with shop(url).running() as app:
        await until_listed(app)
        await app.pause("ship")
        await until_listed(app, is_in("paused"))


@pytest.mark.long
async def test_a_hundred_processes(url, monkeypatch):
    monkeypatch.setattr(process_report, "REPORT_INTERVAL_SECONDS", 5)
    monkeypatch.setattr(process_report, "CHECK_INTERVAL_SECONDS", 1)
    async with AsyncExitStack() as stack:
        apps = [await stack.enter_async_context(shop(url).running()) for _ in range(100)]
        await until_listed(apps[0], lambda listed: len(listed) == 100)
        assert (await status(shop(url))).count(__version__) == 100


@pytest.mark.long
def test_each_worker_has_a_row_and_a_frozen_one_falls_silent(url, tmp_path, monkeypatch):
    def shown():
        return runner()("status", "--broker", url)[1]

    with starting(tmp_path) as start:
        running = start("service:app", "--workers", "2", STREAMFW_NAME="default", STREAMFW_BROKERS__DEFAULT__URL=url)
        frozen, other = running.until_noted("ran", 2)
        running.until(lambda: shown().count("ready") == 2, "both are listed")
        monkeypatch.setattr(stored_reports, "SILENT_AFTER_SECONDS", 3)
        os.kill(frozen, signal.SIGSTOP)
        try:
            running.until(lambda: re.findall(r"Process (\d+) .* is silent", shown()) == [str(frozen)], "one is silent")
        finally:
            os.kill(frozen, signal.SIGCONT)
        assert str(other) in shown()
        assert running.end() == 0


@on_databases
async def test_a_queue_with_quick_handlers_is_working_and_has_a_consumer(url, monkeypatch):
    """Each report falls between two messages, and the database hears of the consumer only once a minute."""
    monkeypatch.setattr(process_report, "_rate", lambda before, now, seconds, *counters: 37.0 * ("acked" in counters))
    app = shop(url)
    async with app.running(), visiting(shop(url)) as visitor:
        page = await visitor.sees("/queue?name=orders&group=shop", "orders working")
        await eventually(lambda: visitor.dashboard._site.queues[0].depth.unread == 0)
        assert "Consumer last seen" not in text_of(await visitor.get(page.url))
        (queue,) = [row for row in json.loads(await status(app, "--json")) if row["group"]]
        assert (queue["state"], queue["unread"]) == ("working", 0)


@on_databases
@pytest.mark.slow
async def test_a_late_queue_shows_the_workers_of_its_process(url, monkeypatch):
    monkeypatch.setattr(status_command, "finding_of", partial(findings.finding_of, late_seconds=0.0))
    may_end = asyncio.Event()

    def app_with(workers):
        @subscriber("orders", workers=workers)
        async def ship(order: int) -> None:
            await may_end.wait()

        return App(ship, name="shop", broker=url)

    async def shows_workers(read):
        return re.search(r"orders \(shop\) is behind.* It has workers=2\.", " ".join((await read()).split()))

    observer = app_with(workers=5)
    async with app_with(workers=2).running() as app, visiting(observer, late=0.001) as visitor:

        async def overview():
            return text_of(await visitor.get("/"))

        await app.publish_many("orders", range(20))
        await eventually(partial(shows_workers, partial(status, observer)))
        await eventually(partial(shows_workers, overview))
        may_end.set()
    assert json.loads(await status(observer, "--json"))[0]["workers"] == 5, "without a process, the app's code tells"
