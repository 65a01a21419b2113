"""`status` and the dashboard show every backlog with its age and its cause, and say what they do not know."""

import asyncio
import json
import sqlite3
import sys
from contextlib import closing
from types import SimpleNamespace

import pytest

from streamfw import App, Limit, Retry, subscriber
from streamfw.administration import pausing
from streamfw.app import backlog_monitor
from streamfw.dashboard import watcher
from streamfw.dashboard.process_watcher import ThisProcess
from streamfw.message import DUE
from streamfw.util.clock import wall_time
from tests.core.kept_broker import runner
from tests.features.dashboard.kit import text_of, visiting
from tests.helpers import eventually

from .cell import cells
from .forms import FORMS, LONG_SECONDS

_LISTING = ["sqlite_lease", "postgres_lease", "postgres_rowlock", "mysql_lease", "redis", "nats", "kafka_plain"]
_QUEUES = ["sqlite_lease", "postgres_lease", "mysql_lease", "redis", "nats", "kafka_plain", "rabbit_quorum"]
# Kafka needs a store for a delay. Without an order, RabbitMQ sends nothing ahead to a slow handler.
_DELAYING = [f"{form}-none" for form in ("sqlite_lease", "postgres_lease", "mysql_lease", "redis", "stored_kafka")]
_DELAYING += ["rabbit_quorum-key", "stored_nats-none"]
_PAUSING = ["sqlite_lease", "postgres_lease", "postgres_rowlock", "mysql_lease"]
_PAUSING += ["stored_redis", "stored_kafka", "stored_rabbit", "stored_nats"]
_RELEASING = ["sqlite_lease-none", "sqlite_lease-key", "mysql_lease-none", "mysql_lease-key", "postgres_lease-none"]
_RELEASING += ["stored_redis-none", "stored_nats-none"]
_DATING = ["sqlite_lease", "postgres_lease", "mysql_lease", "redis", "nats"]
_LISTING_CLAIMS = ["sqlite_lease", "postgres_lease", "mysql_lease", "redis", "nats"]


class Shop:
    """Makes the versions of one app, and asks `status` about them."""

    def __init__(self, cell_name, site, monkeypatch):
        form, _, order = cell_name.partition("-")
        self.form, self.site, self.name = FORMS[form], site, site.name
        self._order = None if order == "none" else order
        self._module, self._monkeypatch = SimpleNamespace(), monkeypatch
        monkeypatch.setitem(sys.modules, "true_shop", self._module)

    def app(self, handler=None, source=None, drain_timeout=0, **options):
        async def ship(order: int) -> None:
            if handler is not None:
                await handler(order)

        source = source or self.form.source(self.site, self.name, LONG_SECONDS)
        marked = subscriber(source, ordered_by=self._order, **options)(ship)
        brokers = self.form.brokers(self.site)
        return App(marked, name=self.name, brokers=brokers, store=self.form.app_store, drain_timeout=drain_timeout)

    async def command(self, app, *words):
        self._module.app = app
        return await asyncio.to_thread(runner(), *words, "--app", "true_shop:app")

    async def status(self, app, *words, processes=()):
        reports = {str(port): await ThisProcess(one).reports() for port, one in enumerate(processes, 1)}
        self._monkeypatch.setattr("streamfw.cli.status._reports_at", reports.get)
        named = [word for port in reports for word in ("--process", port)]
        return await self.command(app, "status", *named, *words)

    async def row(self, app, processes=(), name=None):
        code, out, error = await self.status(app, "--json", processes=processes)
        assert code == 0, error
        return next(one for one in json.loads(out) if one["name"] == (name or self.name) and one["group"])


@pytest.fixture
def kafka(own_kafka):
    """The dashboard also shows the unread topics of other tests."""
    return own_kafka.facts


@pytest.fixture
def shop(cell_name, site, monkeypatch):
    monkeypatch.setattr(watcher, "COOLDOWN_FACTOR", 0)
    monkeypatch.setattr("streamfw.administration.left_behind.TAKEN_WITHIN_SECONDS", 0)
    return Shop(cell_name, site, monkeypatch)


def due_since(seconds):
    return {DUE: f"{wall_time() - seconds:.3f}"}


def gauge(app, name):
    of_shop = [one for one in app.metrics() if one.labels.get("subscriber", "").endswith("ship")]
    return next((one.value for one in of_shop if one.name == f"streamfw_{name}"), None)


@pytest.mark.slow
@cells("sqlite_lease-none", among=[f"{form}-none" for form in _LISTING])
async def test_the_queue_of_a_renamed_subscriber_is_named(shop):
    def renamed():
        return shop.app(source=f"mail.send.{shop.name[::-1]}")

    await shop.app().create_groups()
    async with renamed().running() as app, visiting(app) as visitor:
        await app.publish_many(shop.name, range(50))
        words = f"Messages of {shop.name} ({shop.name}) are left behind", "50 messages waiting", "has no subscriber of"
        await visitor.sees("/", "1 problem", *words)
        _, out, _ = await shop.status(renamed())
        assert all(word in out for word in words), out
        code, out, _ = await shop.status(renamed(), "--remaining", "--json")
        assert (code, [one["name"] for one in json.loads(out)]) == (1, [shop.name])
        assert "left behind" not in (await shop.status(shop.app()))[1], "the earlier release has the subscriber"
        async with shop.app().running():
            await visitor.sees("/", "Nothing is wrong")


@cells("sqlite_lease-key", among=[f"{form}-key" for form in _QUEUES])
async def test_messages_behind_a_retry_have_an_age(shop):
    async def postpone(order):
        raise Retry(after=500)

    async with shop.app(postpone, prefetch=100).running() as app, visiting(app) as visitor:
        await app.publish(shop.name, 0, key="anna", headers=due_since(9000))
        await app.publish_many(shop.name, range(39), key="anna", headers=due_since(500))
        await eventually(lambda: gauge(app, "messages_unstarted") == 39 and gauge(app, "messages_retried_total"))
        age = await eventually(lambda: gauge(app, "messages_oldest_seconds"))  # none while the client buffers them
        assert 500 <= age < 9000, "the retry itself is not due"
        row = await shop.row(shop.app(), [app])
        assert row["state"] == "held" and row["oldest"] >= 500
        await visitor.sees("/", "is held by a key", "Waiting 39 ")
        assert app.health().ok


@cells("sqlite_lease-key redis-key", among=[f"{form}-key" for form in _LISTING_CLAIMS])
async def test_the_broker_alone_shows_the_messages_behind_a_retry(shop):
    async def postpone(order):
        raise Retry(after=500)

    async def held():
        row = await shop.row(shop.app())
        return row if (row["state"], row["unstarted"]) == ("held", 39) else None

    async with shop.app(postpone, prefetch=100).running() as app, visiting(shop.app()) as visitor:
        await app.publish(shop.name, 0, key="anna", headers=due_since(9000))
        await app.publish_many(shop.name, range(39), key="anna", headers=due_since(500))
        assert 500 <= (await eventually(held))["oldest"] < 9000
        await visitor.sees("/", "is held by a key", "Waiting 39 ")


@pytest.mark.slow
@cells("sqlite_lease-none", among=_DELAYING)
async def test_a_delay_is_no_age_in_the_prefetch(shop):
    async def slow(order):
        await asyncio.Event().wait()

    async with shop.app(slow, prefetch=10).running() as app:
        due = wall_time() + 1
        for order in range(3):
            await app.publish(shop.name, order, key="anna", delay=1)
        await eventually(lambda: gauge(app, "messages_unstarted") == 2)
        assert gauge(app, "messages_oldest_seconds") <= max(0, wall_time() - due)


@cells("sqlite_lease-none", among=[f"{form}-none" for form in _QUEUES])
async def test_a_backlog_behind_a_limit_is_blamed_on_the_limit(shop):
    def limited():
        return shop.app(limit=Limit(1, per=3600, each_process=True), prefetch=10)

    async with limited().running() as app, visiting(app) as visitor:
        await app.publish_many(shop.name, range(5), headers=due_since(500))
        page = await visitor.sees("/", "is behind", "has a limit: at most 1 begin in 3600 s")
        _, out, _ = await shop.status(limited(), processes=[app])
        assert "has a limit" in out and "catch up" not in out + text_of(page)


@cells("sqlite_lease-none", among=[f"{form}-none" for form in _QUEUES])
async def test_a_draining_replica_does_not_stop_its_queue(shop):
    begun, go_on, stop = asyncio.Event(), asyncio.Event(), asyncio.Event()

    async def slow(order):
        begun.set()
        await go_on.wait()

    async def run(app):
        async with app.running():
            await app.publish(shop.name, 1)
            await stop.wait()

    old = shop.app(slow, drain_timeout=600)
    running = asyncio.create_task(run(old))
    try:
        await begun.wait()
        stop.set()
        await eventually(lambda: old.snapshot().subscribers[0].diagnosis.state == "stopped")
        async with shop.app().running() as new, visiting(new) as visitor:
            replica = ThisProcess(old)
            replica.name = "old"
            visitor.dashboard._site.processes._endpoints.append(replica)
            assert (await shop.row(shop.app(), [old, new]))["state"] != "stopped"
            assert (await shop.row(shop.app(), [old]))["state"] != "stopped"
            await visitor.sees("/subscribers", "draining")
            assert "tag bad" not in (await visitor.sees("/", "Nothing is wrong")).text
    finally:
        go_on.set()
        stop.set()
        await running


@cells("sqlite_lease-none", among=[f"{form}-none" for form in (*_QUEUES, "sqlite_own", "postgres_rowlock")])
async def test_a_queue_without_a_worker_is_neither_idle_nor_working(shop):
    async def state():
        return (await shop.row(shop.app()))["state"]

    async with shop.app().running() as app:
        await eventually(lambda: app.snapshot().subscribers[0].diagnosis.state == "idle")
        assert (await shop.row(shop.app(), [app]))["state"] == "idle"
    expected = "unknown" if shop.form.server in ("sqlite", "postgres", "mysql") else "stopped"
    assert await state() == expected
    async with App(brokers=shop.form.brokers(shop.site)).running() as publisher:
        await publisher.publish(shop.name, 1)
    assert await state() == expected


@cells("sqlite_lease-none", among=[f"{form}-none" for form in _PAUSING])
async def test_a_paused_group_ends_its_handlers_and_shows_its_backlog(shop, monkeypatch):
    monkeypatch.setattr(pausing, "PAUSE_POLL_SECONDS", 0.02)
    monkeypatch.setattr(backlog_monitor, "MIN_INTERVAL_SECONDS", 0.02)
    monkeypatch.setattr(backlog_monitor, "_COOLDOWN_FACTOR", 0)
    begun, go_on = [], asyncio.Event()

    async def slow(order):
        begun.append(order)
        await go_on.wait()

    async def change(verb):
        assert (await shop.command(shop.app(), verb, shop.name))[0] == 0
        await eventually(lambda: ship().paused == (verb == "pause"))

    def ship():
        return next(one for one in app.snapshot().subscribers if one.handler.endswith("ship"))

    def waiting():
        return None if ship().running else gauge(app, "source_waiting")

    async with shop.app(slow, workers=2).running() as app:
        await app.publish(shop.name, 0, key="anna")
        await eventually(lambda: begun)
        await change("pause")
        await app.publish(shop.name, 1, key="ben")
        await change("resume")
        await eventually(lambda: begun == [0, 1])

        await change("pause")
        await app.publish(shop.name, 2, delay=0.1)
        go_on.set()
        await eventually(lambda: waiting() == 1)
        assert begun == [0, 1]
        await change("resume")
        await eventually(lambda: begun == [0, 1, 2])


@pytest.mark.slow
@cells("sqlite_lease-none", among=_RELEASING)
async def test_a_pause_frees_the_fetched_messages_beside_a_long_handler(shop, monkeypatch):
    monkeypatch.setattr(pausing, "PAUSE_POLL_SECONDS", 0.02)
    begun, go_on = [], asyncio.Event()

    async def slow(order):
        begun.append(order)
        await go_on.wait()

    async def are_free():
        return (await shop.row(shop.app()))["waiting"] == 3

    async with shop.app(slow, prefetch=10).running() as app:
        for order in range(4):
            await app.publish(shop.name, order, key="ben" if order else "anna")
        await eventually(lambda: gauge(app, "messages_unstarted") == 3)
        await shop.command(shop.app(), "pause", shop.name)
        await eventually(are_free)
        await shop.command(shop.app(), "resume", shop.name)
        go_on.set()
        await eventually(lambda: len(begun) == 4)
        assert begun == [0, 1, 2, 3]


@cells("sqlite_lease-none", among=[f"{form}-{order}" for form in _DATING for order in ("none", "key")])
async def test_an_interrupted_run_is_no_age_after_further_fetches(shop):
    begun = []

    async def slow(order):
        begun.append(order)
        await asyncio.Event().wait()

    async with shop.app(slow, workers=2).running() as app:
        await app.publish(shop.name, 0, key="anna")
        await app.publish(shop.name, 1, key="ben")
        await eventually(lambda: len(begun) == 2)
        await asyncio.sleep(0.5)  # the run time
        before_interruption = wall_time() - 0.01

    async with shop.app(slow, prefetch=10).running() as app:
        await eventually(lambda: len(begun) == 3 and gauge(app, "messages_unstarted") == 1)
        assert 0 < gauge(app, "messages_oldest_seconds") <= wall_time() - before_interruption
    oldest = (await shop.row(shop.app()))["oldest"]
    assert oldest <= wall_time() - before_interruption


async def test_a_rescheduled_row_has_one_time(tmp_path):
    """Earlier releases reschedule `leased_until` if it is set, and would leave `due` as it is."""
    async with App(broker=f"sqlite:///{tmp_path}/db").running() as app:
        message_id = await app.publish("orders", 1, delay=500)
        assert await app.reschedule("orders", 0, message_id=message_id)
        assert await app.reschedule("orders", 500, message_id=message_id)
    with closing(sqlite3.connect(tmp_path / "db")) as database:
        assert database.execute("select leased_until, due > 0 from streamfw_message").fetchall() == [(None, 1)]
