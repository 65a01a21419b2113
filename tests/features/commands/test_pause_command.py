"""`streamfw pause` beside the other ways to pause, in an outage, before a migration, and after a move."""

import asyncio
import sys
from types import SimpleNamespace

import httpx
import pytest

from streamfw import App, Shared, subscriber
from streamfw.administration import pausing
from streamfw.contracts.store.pauses import PauseStore
from streamfw.errors import BrokerUnavailable
from streamfw.observe.http.server import SingleProcess, serving
from streamfw_postgres import Log, PostgresBroker
from streamfw_sqlite.connection import SqliteConnection
from tests.core.kept_broker import runner
from tests.features.dashboard.kit import TOKEN, form_of, visiting
from tests.helpers import eventually

APP = "--app", "paused_shop:app"


class Shop:
    """Makes replicas of one app, and runs commands for the last options."""

    def __init__(self, monkeypatch):
        self.handled, self._module = [], SimpleNamespace()
        monkeypatch.setitem(sys.modules, "paused_shop", self._module)
        monkeypatch.setattr(pausing, "PAUSE_POLL_SECONDS", 0.02)

    def app(self, source="orders", name="shop", **options):
        def make():
            async def ship(order: int) -> None:
                self.handled.append((name, order))

            return App(subscriber(source)(ship), name=name, **options)

        self._make = make
        return make()

    async def run(self, *words):
        self._module.app = self._make()
        return await asyncio.to_thread(runner(), *words)

    async def until_handled(self, order, name="shop"):
        await eventually(lambda: (name, order) in self.handled)


@pytest.fixture
def shop(monkeypatch):
    return Shop(monkeypatch)


def ship_of(app):
    return next(one for one in app.snapshot().subscribers if one.handler.endswith("ship"))


def gauge_of(app):
    return [one.value for one in app.metrics() if one.name.endswith("subscriber_paused") and "ship" in str(one.labels)]


async def until_closed(app):
    await eventually(lambda: ship_of(app).paused and not ship_of(app).running)


async def test_the_last_known_state_holds_while_the_store_is_away(shop, tmp_path, monkeypatch, caplog):
    failures, is_away, pauses = [], False, SqliteConnection.pauses

    async def read(connection):
        if is_away:
            failures.append(connection)
            raise BrokerUnavailable("no answer")
        return await pauses(connection)

    async def outage():
        nonlocal is_away
        is_away, before = True, len(failures)
        await eventually(lambda: len(failures) > before + 3)

    monkeypatch.setattr(SqliteConnection, "pauses", read)
    async with shop.app(
        brokers={"default": "memory://", "db": f"sqlite:///{tmp_path}/db"}, store="db"
    ).running() as app:
        await outage()
        await app.publish("orders", 1)
        await shop.until_handled(1)
        is_away = False

        assert (await shop.run("pause", "orders", *APP))[0] == 0
        await until_closed(app)
        await app.publish("orders", 2)
        await outage()
        assert (gauge_of(app), app.health().ok, len(shop.handled)) == ([1], True, 1)
        assert caplog.text.count("Paused subscribers stay paused") == 1
        is_away = False

        assert (await shop.run("resume", "orders", *APP))[0] == 0
        await shop.until_handled(2)
        assert gauge_of(app) == [0]


async def test_a_pause_of_one_process_and_a_stored_one_are_lifted_apart(shop, tmp_path, caplog):
    async with shop.app(broker=f"sqlite:///{tmp_path}/db").running() as app:
        await app.pause("ship")
        await shop.run("pause", "orders", *APP)
        await eventually(lambda: app.build().subscribers[0].paused_everywhere)
        await shop.run("resume", "orders", *APP)
        await eventually(lambda: not app.build().subscribers[0].paused_everywhere)
        assert ship_of(app).paused

        await shop.run("pause", "orders", "--broker", app.broker().url)
        await eventually(lambda: app.build().subscribers[0].paused_everywhere)
        with serving("127.0.0.1:0", SingleProcess(app, asyncio.get_running_loop()), TOKEN) as port:
            async with httpx.AsyncClient(headers={"Authorization": f"Bearer {TOKEN}"}, trust_env=False) as client:
                answer = (await client.post(f"http://127.0.0.1:{port}/subscribers/ship/resume", timeout=None)).json()
        assert (answer["paused"], "streamfw resume" in answer["reason"]) == (True, True)
        assert "stays paused in all processes, until `streamfw resume orders --group " in caplog.text

        await app.publish("orders", 1)
        await shop.run("resume", "orders", *APP)
        await shop.until_handled(1)


async def test_a_mistake_pauses_nothing(shop, tmp_path):
    async with shop.app(broker=f"sqlite:///{tmp_path}/db").running() as app:
        url = "--broker", app.broker().url
        for words, advice in (
            (("order", *APP), "'orders'"),
            (("ship", *APP), "does not subscribe to 'ship'; known are orders"),
            (("orders", "--group", "other", *APP), "leave out --app"),
            (("order", *url), "no group is known to read 'order'"),
            (("orders", "--group", "other", *url), "its groups are shop"),
        ):
            code, said, error = await shop.run("pause", *words)
            assert (code, said, advice in error) == (1, "", True), error
        assert not await PauseStore.of(app.connection()).pauses()


@pytest.mark.slow
async def test_the_buttons_act_on_processes_that_the_dashboard_does_not_know(shop, tmp_path):
    options = {"brokers": {"default": "memory://", "db": f"sqlite:///{tmp_path}/db"}, "store": "db"}
    async with shop.app(**options).running() as known, shop.app(**options).running() as unknown:
        await eventually(lambda: ship_of(unknown).running)
        async with visiting(known) as visitor:
            await visitor.sign_in()
            page = await visitor.sees("/subscribers", "idle")
            form = form_of(page, "pause")[1] | {"handler": ship_of(known).handler}
            await visitor.post("/pause", data=form)
            await until_closed(unknown)
            await visitor.submit(await visitor.sees("/queue?name=orders&group=shop", "is paused", "Resume"), "resume")
            await eventually(lambda: ship_of(unknown).running and ship_of(known).running)


async def test_forgetting_spares_a_paused_group_or_ends_its_pause(shop, tmp_path):
    async with shop.app(broker=f"sqlite:///{tmp_path}/db").running() as app:
        pass
    await shop.run("pause", "orders", *APP)
    assert "is paused" in (await shop.run("forget", "--unread", "0", "--yes", *APP))[1]
    assert "Forgotten" in (await shop.run("forget", "orders", "--yes", *APP))[1]
    async with app.running():
        assert not ship_of(app).paused


@pytest.mark.postgres
async def test_the_two_commands_agree_on_postgres(shop, database, migrated):
    async with shop.app(broker=database.dsn).running() as app:
        await shop.run("pause", "orders", *APP)
        await until_closed(app)
        await app.publish("orders", 1)
        assert await app.connection().resume("orders") == ["shop"]  # all that an earlier release does
        await shop.until_handled(1)

        await shop.run("postgres", "pause", "orders", *APP)
        await app.publish("orders", 2)
        await eventually(lambda: ship_of(app).diagnosis.state == "paused")
        assert gauge_of(app) == [1]
        assert (await shop.run("resume", "orders", *APP))[1].startswith("Resumed: orders for shop")
        await shop.until_handled(2)


@pytest.mark.postgres
async def test_one_group_of_a_log(shop, database, migrated):
    log, url = Shared(Log("orders", partitions=1)), ("--broker", database.dsn)
    async with (
        shop.app(log, "audit", broker=database.dsn).running(),
        shop.app(log, broker=database.dsn).running() as app,
    ):
        await shop.run("pause", "orders", *APP)
        await until_closed(app)
        await app.publish("orders", 1)
        await shop.until_handled(1, "audit")
        assert (await shop.run("postgres", "resume", "orders", *url))[0] == 0
        await shop.until_handled(1)

        await shop.run("postgres", "pause", "orders", *url)
        await app.publish("orders", 2)
        code, _, error = await shop.run("resume", "orders", *APP)
        assert (code, "cannot be resumed without audit" in error) == (1, True)
        assert (await shop.run("resume", "orders", *url))[1].startswith("Resumed: orders for audit, shop")
        await shop.until_handled(2)


@pytest.mark.postgres
async def test_an_idle_app_on_postgres_reads_the_pauses_once(shop, database, migrated, monkeypatch):
    async with shop.app(broker=database.dsn).running() as app:
        watch, looks = app._current_run._pause_follower, []
        would_tell = watch._sources_would_report_pause
        monkeypatch.setattr("streamfw.app.pause_follower._SLOW_POLL_SECONDS", 3600)
        monkeypatch.setattr(watch, "_sources_would_report_pause", lambda keeper: looks.append(0) or would_tell(keeper))
        await eventually(lambda: len(looks) > 10)
        assert app.connection()._pauses._connection.statements == 2  # the first one finds the table


@pytest.mark.postgres
async def test_postgres_pause_follows_a_move(shop, database, migrated):
    await shop.app(broker=PostgresBroker(database.dsn)).create_groups()
    async with shop.app(brokers={"default": "memory://", "db": database.dsn}, store="db").running() as app:
        assert "on memory://" in (await shop.run("postgres", "pause", "orders", *APP))[1]
        await until_closed(app)
        await app.publish("orders", 1)
        await shop.run("postgres", "resume", "orders", *APP)
        await shop.until_handled(1)
        assert "the app reads 'orders' from memory://" in (await shop.run("postgres", "explain", "orders", *APP))[2]

    shop.app(brokers={"default": "memory://", "db": database.dsn})
    code, said, error = await shop.run("postgres", "pause", "orders", *APP)
    assert (code, said, "/subscribers/HANDLER/pause" in error) == (1, "", True)


@pytest.mark.parametrize("is_resumed_first", [False, True])
async def test_a_handler_longer_than_a_drain_finishes_in_a_pause(shop, tmp_path, is_resumed_first):
    begun, go_on = [], asyncio.Event()

    @subscriber("orders", workers=2)
    async def ship(order: int) -> None:
        begun.append(order)
        if order == 1:
            await go_on.wait()

    url = f"sqlite:///{tmp_path}/db"
    async with App(ship, name="shop", broker=url, drain_timeout=0).running() as app:
        shop.app(broker=url)
        await app.publish("orders", 1)
        await eventually(lambda: begun)
        await shop.run("pause", "orders", *APP)
        await eventually(lambda: gauge_of(app) == [1])
        await app.publish("orders", 2)
        assert (ship_of(app).diagnosis.state, app.health().ok) == ("paused", True)
        if not is_resumed_first:
            go_on.set()
            await until_closed(app)
            assert (begun, app.build().subscribers[0].pump.counters.acked) == ([1], 1)

        await shop.run("resume", "orders", *APP)
        await eventually(lambda: 2 in begun)
        go_on.set()
        await eventually(lambda: ship_of(app).counters["acked"] == 2)
        assert (begun, gauge_of(app)) == ([1, 2], [0])


async def test_a_handover_in_a_pause_waits_for_an_ordered_handler(shop, tmp_path):
    """On Kafka, the idle processes of a paused group leave it, and so start a rebalance."""
    begun, go_on = asyncio.Event(), asyncio.Event()

    @subscriber("orders", ordered_by="key")
    async def ship(order: int) -> None:
        begun.set()
        await go_on.wait()

    url = f"sqlite:///{tmp_path}/db"
    async with App(ship, name="shop", broker=url, drain_timeout=0).running() as app:
        shop.app(broker=url)
        await app.publish("orders", 1, key="anna")
        await begun.wait()
        await shop.run("pause", "orders", *APP)
        await eventually(lambda: gauge_of(app) == [1])
        pump = app.build().subscribers[0].pump
        handover = asyncio.create_task(pump.control.hand_over(600))
        await asyncio.sleep(0)
        go_on.set()
        assert await handover
        await until_closed(app)
        assert pump.counters.acked == 1
