"""Apps and commands while a standby is down or cut off."""

import asyncio
import json
from typing import Any

import psycopg
import pytest

from streamfw import App, subscriber
from streamfw.errors import Unroutable
from streamfw.util.sync_bridge import run_in_this_thread
from streamfw_postgres import SlotWatch, Wal
from streamfw_postgres.wal import catch_up
from tests.helpers import eventually
from tests.services.postgres_pair import pair

from .kit import Order
from .test_gaps import command as command
from .test_slots_of_a_pair import TABLE, Shop

pytestmark = pytest.mark.slow


@pytest.mark.long
@pytest.mark.parametrize("awaited", ["standby", "gone"])
async def test_the_primary_restarts_while_its_readers_wait_for_a_standby(awaited: str) -> None:
    async with pair() as servers:
        await servers.configure(sync_slots=True, hold_back=True)
        primary, shop = servers.primary, Shop(servers.primary.facts.dsn)
        await primary.execute(TABLE)
        waiting = "select count(*) = 2 from pg_stat_activity where wait_event = 'WaitForStandbyConfirmation'"
        async with shop.worker(failover=True).running():
            await shop.sell(primary, 1)
            await eventually(lambda: shop.rows == shop.messages == {1})
            await servers.standby.stop()
            await primary.set(synchronized_standby_slots=awaited)
            await shop.sell(primary, 2)
            await eventually(lambda: primary.fetchval(waiting))
            await primary.restart()
            await primary.set(synchronized_standby_slots="standby")
            await servers.standby.start()
            await eventually(lambda: shop.rows == shop.messages == {1, 2}, 60)


@pytest.mark.long
async def test_an_outbox_refuses_messages_before_its_first_slot_although_the_standby_is_down() -> None:
    async with pair() as servers:
        await servers.configure()
        shop = Shop(servers.primary.facts.dsn, servers.log_host)
        await servers.primary.execute(TABLE)
        await servers.standby.stop()
        async with (web := shop.web()).running():
            with pytest.raises(Unroutable, match="does not answer, and the primary has no sign"):
                await web.publish("placed", 0)
            assert not web.health().ok
        with psycopg.connect(shop.url) as sql, pytest.raises(Unroutable, match="does not answer"):
            await asyncio.to_thread(run_in_this_thread, shop.web().publish("placed", 0, using=sql), False)
        await servers.standby.start()
        await shop.prepare(shop.worker(tables=False))
        await servers.standby.stop()
        await shop.sell(servers.primary, 1)
        async with (web := shop.web()).running():
            await web.publish("placed", 2)
        await servers.standby.start()
        async with shop.worker(tables=False).running():
            await eventually(lambda: shop.messages == {1, 2})


@pytest.mark.repetition
@pytest.mark.parametrize("silently", [False, True])
async def test_preparing_the_log_does_not_wait_for_a_standby(
    silently: bool, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(catch_up, "_TIMEOUT", 3600.0)
    caplog.set_level("INFO", "streamfw.postgres")
    async with pair() as servers:
        await servers.configure(sync_slots=True, hold_back=True)
        primary, shop = servers.primary, Shop(servers.primary.facts.dsn)
        await primary.execute(TABLE)
        await shop.prepare(shop.worker(failover=True))

        async def moves_the_slots() -> bool:
            await primary.execute("create table others (); drop table others")
            written = await primary.fetchval("select pg_current_wal_flush_lsn()")
            await shop.prepare(shop.worker(failover=True))
            moved = "select bool_and(confirmed_flush_lsn >= $1) from pg_replication_slots where failover"
            return bool(await primary.fetchval(moved, written))

        await eventually(moves_the_slots)
        await servers.cut_off(silently=silently)
        assert not await moves_the_slots()
        assert "it waits for synchronized_standby_slots" in caplog.text


@pytest.mark.long
async def test_the_commands_show_what_they_can_of_a_standby(command: Any, monkeypatch) -> None:
    monkeypatch.setenv("STREAMFW_LIST_PROCESS", "false")  # a report of the process may or may not be in time
    async with pair() as servers:
        await servers.configure()
        primary, shop = servers.primary, Shop(servers.primary.facts.dsn, servers.log_host)
        await primary.execute(TABLE)

        @subscriber(Wal("orders"))
        async def changed(order: Order) -> None:
            shop.rows.add(order.id)

        def app() -> App:
            return App(changed, name="shop", broker=shop.broker(), components=[SlotWatch(max_retained=16 * 1024**2)])

        async with app().running() as running:
            await primary.execute("insert into orders values (1, 'tea')")
            await eventually(lambda: shop.rows == {1})
            await servers.cut_off()
            await primary.execute("insert into orders select g, 'tea' from generate_series(2, 5000) g")
            assert "has no connection to its primary" in await command(app(), "status")
            assert "has no connection to its primary" in await command(app(), "postgres", "slots")
            on_standby, _ = json.loads(await command(app(), "postgres", "slots", "--json"))
            assert on_standby["behind"] > 5000 * 50
            await servers.standby.stop()
            (queue,) = json.loads(await command(app(), "status", "--json"))
            assert queue["state"] == "blocked" and "cannot be asked for its slots" in queue["log"]["fault"]
            shown = await command(app(), "postgres", "slots", code=1)
            assert "physical" in shown and "cannot be asked for its slots" in shown
            for _ in range(3):
                await primary.execute("select pg_current_xact_id(), pg_switch_wal()")
            await eventually(lambda: "for slot 'standby'" in running.health().components["slots"].detail, 60)
