"""A gap stays visible until an operator accepts it, and changes that wait never look idle."""

import asyncio
import json
import logging
import sys
from functools import partial
from types import SimpleNamespace

import pytest

from streamfw import App, subscriber
from streamfw.memory import MemoryBroker
from streamfw.outbox import Outbox
from streamfw_postgres import Change, PostgresBroker, SlotWatch, Wal, slot_watch
from streamfw_postgres.capture import capture, create_missing
from streamfw_postgres.wal import reader
from tests.features.commands.cli_kit import commands_on
from tests.features.dashboard.kit import visiting
from tests.helpers import eventually
from tests.services.postgres_pair import BEFORE_UPGRADE, pair

from .mirrors import Follower, drop_slots, made, newest

pytestmark = pytest.mark.slow

TABLE = "create table orders (id int primary key, item text)"
SLOT = "streamfw_shop__orders"
repetition = partial(pytest.param, marks=pytest.mark.repetition)


@pytest.fixture(autouse=True)
def quick_looks(monkeypatch):
    monkeypatch.setattr(reader, "_STATUS_INTERVAL", 0.3)
    monkeypatch.setattr(slot_watch, "_POLL_INTERVAL_SECONDS", 0.3)


@pytest.fixture
def command(tmp_path, monkeypatch):
    """Runs a command for an app, and returns its output."""
    run = commands_on("memory://", tmp_path, monkeypatch, columns=1000)
    monkeypatch.delenv("STREAMFW_BROKERS__DEFAULT__URL")

    async def command(app, *arguments, code=0):
        monkeypatch.setitem(sys.modules, "service", SimpleNamespace(app=app))
        ended, out, errors = await asyncio.to_thread(run, *arguments, "--app", "service:app")
        assert ended == code, out + errors
        return out + errors

    return command


class Shop:
    """Makes the processes of one service, and notes what they get."""

    def __init__(self, url, name="shop", **options):
        self.url, self.name, self.options, self.seen = url, name, options, []

    def app(self, *components, auto_migrate=True, **settings):
        @subscriber(Wal("orders", **self.options), ordered_by="key")
        async def follow(change: Change) -> None:
            self.seen.append(change)

        broker = PostgresBroker(self.url, auto_migrate=auto_migrate, **settings)
        return App(follow, name=self.name, broker=broker, components=list(components))

    async def gets(self, server, number):
        await server.execute("insert into orders values ($1, 'tea')", number)
        await eventually(lambda: any(change.key == {"id": number} for change in self.seen), 60)

    async def gaps(self):
        async with PostgresBroker(self.url).connect() as connection:
            return [gap.reason for gap in await connection.slot_commands.gaps()]


def metric(app, name):
    return max(one.value for one in app.metrics() if one.name == f"streamfw_source_{name}")


def shows_gap(app):
    return "has a gap" in str(app.health()) and not app.health().ok and metric(app, "gap") == 1


def is_well(app):
    return app.health().ok and metric(app, "gap") == 0


def warned(caplog):
    return [one.getMessage() for one in caplog.records if one.levelno >= logging.WARNING]


@newest
@pytest.mark.parametrize("form", ["capture", repetition("shards"), repetition("outbox")])
async def test_a_gap_outlasts_restarts_until_it_is_accepted(server, sql, command, form):
    name = server.database

    def app():
        source, target = PostgresBroker(server.dsn, auto_migrate=True), MemoryBroker("memory://")
        if form == "capture":
            return capture(source, target, ["orders"], group=name)
        if form == "outbox":
            outbox = Outbox("db", emit=True, group=name)
            return App(name=name, brokers={"default": target, "db": source}, outbox=outbox)
        return Shop(server.dsn, name, shards=2).app()

    async with app().running() as first:
        await eventually(lambda: is_well(first), 60)
    slot = min(await made(sql))
    await drop_slots(sql)
    assert "is missing, so no changes are kept" in await command(app(), "status")
    if form == "capture":
        await create_missing(app())
    else:
        await command(app(), "postgres", "wal")
    assert " has a gap. Slot" in await command(app(), "status")
    assert f"--accept {slot} --broker " in await command(app(), "postgres", "slots")
    assert f"slots with a gap: {slot}" in await command(app(), "postgres", "slots", "--accept", "other", code=1)
    async with app().running() as first, app().running() as second:
        await eventually(lambda: shows_gap(first) and shows_gap(second), 60)
        assert "created again" in await command(app(), "postgres", "slots", "--accept", slot, "--yes")
        await eventually(lambda: is_well(first) and is_well(second), 60)
    assert "gap" not in await command(app(), "status")


@newest
async def test_the_records_of_an_earlier_release(server, sql):
    """The old record keeps its evidence through the migration, and old processes can write."""
    follower, shop = Follower(server), Shop(server.dsn, server.database)
    await follower.run(sql)
    name = (await made(sql))[0]
    alter = f"alter publication {name} drop table orders; alter publication {name} add table orders"
    await sql.execute(f"""alter table streamfw.slot_record drop gaps, drop lineage;
        delete from streamfw.slots_migration where version = 2; {alter}""")
    await follower.run(sql)
    await sql.execute("""insert into streamfw.slot_record select slot, published, noted_at from streamfw.slot_record
        on conflict (slot) do update set published = excluded.published, noted_at = excluded.noted_at""")
    assert ["was out of it" in reason for reason in await shop.gaps()] == [True]


@pytest.mark.long
@newest
async def test_status_shows_the_backlog_in_the_log(server, sql, command):
    shop = Shop(server.dsn, server.database)
    await command(shop.app(), "postgres", "wal")
    await sql.execute("insert into orders select g, 'tea' from generate_series(1, 5000) g")
    (queue,) = json.loads(await command(shop.app(), "status", "--json"))
    assert (queue["name"], queue["state"], queue["consumers"]) == ("orders", "stopped", 0)
    assert queue["log"]["behind"] > 5000 * 50
    assert "iB behind in the log. No process reads it." in await command(shop.app(), "status")
    async with visiting(shop.app()) as visitor:
        await visitor.sees("/", "iB of log", "iB behind in the log")
        await drop_slots(sql)
        await command(shop.app(), "postgres", "wal")
        await visitor.sees(f"/queue?name=orders&group={server.database}", "has a gap", "Behind in the log")


@pytest.mark.repetition
@pytest.mark.parametrize(
    ("case", "reported"),
    [
        ("lost under two processes", "is not the one that was read before"),
        repetition("lost while stopped", "may have lost changes"),
        repetition("planned under two processes", None),
        repetition("held back while stopped", None),
    ],
)
async def test_a_failover_is_a_gap_unless_it_has_lost_nothing(case, reported):
    async with pair() as servers:
        await servers.configure(sync_slots=True, hold_back="held back" in case)
        await servers.primary.execute(TABLE)
        shop = Shop(servers.url, failover=True)
        async with shop.app().running() as first, shop.app().running() as second:
            await shop.gets(servers.primary, 1)
            await servers.slots_synced()
            await servers.replayed()
            if "lost" in case:
                await servers.cut_off()
            await shop.gets(servers.primary, 2)
            if "two processes" in case:
                await servers.promote(planned="planned" in case)
                await servers.primary.execute("create table filler as select generate_series(1, 5000)")
                await shop.gets(servers.primary, 3)
                await eventually(lambda: all(map(shows_gap if reported else is_well, (first, second))), 60)
        if "stopped" in case:
            await servers.promote()
        async with shop.app().running() as app:
            await shop.gets(servers.primary, 4)
            assert shows_gap(app) if reported else is_well(app)
        assert [reported in reason for reason in await shop.gaps()] == ([True] if reported else [])


@pytest.mark.long
@pytest.mark.parametrize("way", ["cut off", repetition("paused"), repetition("awaited")])
async def test_changes_that_wait_for_a_standby_are_a_stall(way, command, monkeypatch):
    looks, look = [], reader.StandbyLag.check

    async def counted(*arguments):
        await look(*arguments)
        looks.append(None)

    async def some_looks():
        """They take longer than `max_stall`."""
        looks.clear()
        await eventually(lambda: len(looks) > 5, 60)

    monkeypatch.setattr(reader.StandbyLag, "check", counted)
    async with pair() as servers:
        await servers.configure(sync_slots=way == "awaited", hold_back=way == "awaited")
        await servers.primary.execute(TABLE)
        shop = Shop(servers.url, max_stall=0.5, failover=way == "awaited")
        settings = {} if way == "awaited" else {"log_host": servers.log_host}
        async with shop.app(**settings).running() as app:
            await shop.gets(servers.primary, 1)
            await eventually(lambda: servers.primary.fetchval("select pg_stat_get_tuples_inserted('orders'::regclass)"))
            await servers.replayed()
            await some_looks()
            await (servers.standby.execute("select pg_wal_replay_pause()") if way == "paused" else servers.cut_off())
            await servers.primary.execute("create table other as select generate_series(1, 100)")
            await servers.primary.execute("checkpoint")
            await some_looks()
            assert app.health().ok
            await servers.primary.execute("insert into orders select generate_series(2, 2000)")
            await eventually(lambda: "the primary's commits" in str(app.health()) and not app.health().ok, 60)
            assert metric(app, "lag_bytes") > 2000 * 50
            if settings:
                assert "the standby has not replayed" in await command(shop.app(**settings), "status", "--json")
            await (servers.standby.execute("select pg_wal_replay_resume()") if way == "paused" else servers.reconnect())
            await eventually(lambda: len(shop.seen) == 2000 and is_well(app), 60)


@pytest.mark.long
@pytest.mark.parametrize("way", ["failover", repetition("failover of shards"), repetition("log_host")])
async def test_the_wait_for_a_standby_is_named_long_before_health_fails(way, command):
    def diagnosis():
        return app.snapshot().subscribers[0].diagnosis

    async def status_names(cause):
        (group,) = (row for row in json.loads(await command(shop.app(**settings), "status", "--json")) if row["group"])
        return group["state"] == "blocked" and cause in group["reason"]

    async with pair() as servers:
        has_failover = way != "log_host"
        await servers.configure(sync_slots=has_failover, hold_back=has_failover)
        await servers.primary.execute(TABLE)
        shop = Shop(servers.url, failover=has_failover, shards=2 if "shards" in way else 1)
        settings = {} if has_failover else {"log_host": servers.log_host}
        cause = "wait for standby in synchronized_standby_slots" if has_failover else f"standby {servers.log_host}"
        async with shop.app(**settings).running() as app:
            await shop.gets(servers.primary, 1)
            await servers.cut_off()
            await servers.primary.execute("insert into orders values (2)")
            await eventually(lambda: diagnosis().state == "blocked" and cause in diagnosis().reason)
            await eventually(partial(status_names, cause))
            assert app.health().ok
            await servers.reconnect()
            await eventually(lambda: len(shop.seen) == 2 and diagnosis().state == "idle")


@pytest.mark.long
async def test_status_asks_the_server_whether_the_log_waits_for_a_crashed_primary(command, monkeypatch):
    monkeypatch.setattr(reader, "_STATUS_INTERVAL", 600)  # so the reader looks only once for each connection

    async def status():
        (group,) = (row for row in json.loads(await command(shop.app(), "status", "--json")) if row["group"])
        return group

    async def is_well_by_status():
        return (await status())["state"] in ("idle", "working")

    async with pair() as servers:
        await servers.configure(sync_slots=True, hold_back=True)
        await servers.primary.execute(TABLE)
        shop = Shop(servers.url, failover=True, max_stall=2400)
        async with shop.app().running() as app:
            await shop.gets(servers.primary, 1)
            await servers.slots_synced()
            await servers.promote()
            await shop.gets(servers.primary, 2)
            await eventually(is_well_by_status)
            await servers.primary.execute("select pg_create_physical_replication_slot('crashed', true)")
            await servers.primary.set(synchronized_standby_slots="crashed")
            group = await status()
            assert group["state"] == "blocked" and "wait for crashed in synchronized_standby_slots" in group["reason"]
            assert app.health().ok


@pytest.mark.long
async def test_the_slot_that_log_host_leaves_behind_is_named(command, caplog):
    async with pair() as servers:
        await servers.configure()
        await servers.primary.execute(TABLE)
        shop, place = Shop(servers.url), {"log_host": servers.log_host}
        async with shop.app().running():
            await shop.gets(servers.primary, 1)
        await servers.primary.execute("insert into orders values (2)")
        async with shop.app(SlotWatch(), **place).running() as app:
            await shop.gets(servers.primary, 3)
            assert shows_gap(app)
            assert "old slot of this name on the primary" in str(app.health())
            await command(shop.app(**place), "postgres", "slots", "--accept", SLOT, "--yes")
            await eventually(lambda: metric(app, "gap") == 0 and "primary still has the slot" in str(app.health()), 60)
            await eventually(lambda: "primary still has the slot" in caplog.text)
            for text in (caplog.text, str(app.health())):
                assert text.count("--on-primary --broker ") == text.count("--on-primary")
            assert f"--drop {SLOT} --on-primary" in await command(shop.app(**place), "postgres", "slots")
            await command(shop.app(**place), "postgres", "slots", "--drop", SLOT, "--on-primary", "--yes")
            await eventually(lambda: is_well(app), 60)
        async with shop.app(SlotWatch()).running() as app:
            left = f"old slot of this name on the standby {servers.log_host}"
            await eventually(lambda: shows_gap(app) and left in app.health().components["slots"].detail, 60)
            assert left in await command(shop.app(), "postgres", "slots")


async def upgrade_at_rest(servers):
    """Upgrade when the slot has confirmed everything, as ``pg_upgrade`` demands."""
    end = await servers.primary.fetchval("select pg_current_wal_insert_lsn() from pg_log_standby_snapshot()")
    await servers.primary.execute("checkpoint")
    confirmed = "select bool_and(confirmed_flush_lsn >= $1) from pg_replication_slots"
    await eventually(lambda: servers.primary.fetchval(confirmed, end), 60)
    await servers.upgrade()


@pytest.mark.long
@pytest.mark.parametrize("case", ["stopped", repetition("running"), repetition("stopped, and a crash")])
async def test_an_upgrade_that_keeps_the_slot_is_no_gap(case, caplog):
    async with pair(BEFORE_UPGRADE) as servers:
        await servers.primary.execute(f"{TABLE}; insert into orders values (1)")
        shop = Shop(servers.url, snapshot=True, shards=2)
        copied = "select count(*) = 2 from streamfw.table_copy where finished"
        async with shop.app().running() as app:
            await eventually(lambda: servers.primary.fetchval(copied), 60)
            await shop.gets(servers.primary, 2)
            copies = await servers.primary.fetch("select started_at from streamfw.table_copy order by slot")
            if case == "running":
                await upgrade_at_rest(servers)
                await shop.gets(servers.primary, 3)
                await eventually(lambda: is_well(app), 60)
        if "stopped" in case:
            await servers.upgrade()
            if "crash" in case:
                await servers.primary.crash()
                await servers.primary.start()
            await servers.primary.execute("insert into orders values (3)")
        async with shop.app().running() as app:
            await shop.gets(servers.primary, 4)
            await eventually(lambda: len(shop.seen) >= 4 and is_well(app), 60)
        assert await servers.primary.fetch("select started_at from streamfw.table_copy order by slot") == copies
        assert sorted(change.key["id"] for change in shop.seen) == [1, 2, 3, 4]
        assert not [text for text in warned(caplog) if "gap" in text or "missed" in text or "cop" in text]


@pytest.mark.repetition
@pytest.mark.parametrize("by_hand", [False, True])
async def test_an_upgrade_without_the_slot_is_a_gap(by_hand):
    async with pair(BEFORE_UPGRADE) as servers:
        await servers.primary.execute(TABLE)
        shop = Shop(servers.url)
        async with shop.app().running():
            await shop.gets(servers.primary, 1)
        await servers.primary.drop_slot(SLOT)
        await servers.upgrade()
        if by_hand:
            await servers.primary.execute(f"select pg_create_logical_replication_slot('{SLOT}', 'pgoutput')")
        async with shop.app().running() as app:
            await shop.gets(servers.primary, 2)
            assert shows_gap(app)
            assert "pg_upgrade has not kept the slot" in str(app.health())


@pytest.mark.long
async def test_a_table_is_added_in_the_first_start_after_an_upgrade():
    async with pair(BEFORE_UPGRADE, settings={"autovacuum": "off"}) as servers:
        await servers.primary.execute(f"{TABLE}; create table items (id int primary key)")

        def app(*tables):
            return capture(PostgresBroker(servers.url, auto_migrate=True), MemoryBroker("memory://"), tables)

        async with app("orders").running() as running:
            await eventually(lambda: is_well(running), 60)
        await servers.upgrade()
        async with app("orders", "items").running() as running:
            await eventually(lambda: is_well(running), 60)
        assert await Shop(servers.url).gaps() == []


@pytest.mark.long
@pytest.mark.cases("repetition", new_timeline=False)
@pytest.mark.parametrize("new_timeline", [True, False])
async def test_a_standby_that_is_ahead_of_its_restored_primary(new_timeline):
    async with pair() as servers:
        await servers.configure()
        await servers.primary.execute(TABLE)
        shop = Shop(servers.url, max_stall=0.5)

        def complains(app):
            return shows_gap(app) and "has another log" in str(app.health())

        async with shop.app(log_host=servers.log_host).running() as app:
            await shop.gets(servers.primary, 1)
            await servers.feedback_stored()
            backup = await servers.back_up(with_slots=True)
            for _ in range(3):
                await servers.primary.execute("select pg_log_standby_snapshot(), pg_switch_wal()")
            await shop.gets(servers.primary, 2)
            await asyncio.to_thread(servers.primary.own.restore, backup, new_timeline=new_timeline)
            await servers.primary.execute("insert into orders values (3)")
            await eventually(lambda: complains(app), 60)
        async with shop.app(log_host=servers.log_host).running() as app:
            await eventually(lambda: complains(app), 60)


@pytest.mark.long
@pytest.mark.cases("repetition", setup=["recipe", "log_host, running"])
@pytest.mark.parametrize("setup", ["recipe", "log_host", "log_host, running"])
async def test_a_restore_after_a_harmless_failover_is_a_gap(setup):
    async with pair() as servers:
        is_recipe, is_running = setup == "recipe", "running" in setup
        await servers.configure(sync_slots=is_recipe, hold_back=is_recipe)
        await servers.primary.execute(TABLE)
        shop = Shop(servers.url, failover=is_recipe)
        settings = {} if is_recipe else {"log_host": servers.log_host}
        async with shop.app(**settings).running() as app:
            await shop.gets(servers.primary, 1)
            if is_recipe:
                await servers.slots_synced()
            await servers.promote(planned=True)
            await servers.rebuild()
            await shop.gets(servers.primary, 2)
            noted = "select lineage ->> 'timeline' = '2' from streamfw.slot_record"
            await eventually(lambda: servers.primary.fetchval(noted), 60)
            assert await shop.gaps() == []
            backup = await servers.back_up(with_slots=True)
            await shop.gets(servers.primary, 3)
            if is_running:  # only this process can tell
                await servers.restore(backup, new_timeline=False)
                await shop.gets(servers.primary, 4)
                await eventually(lambda: shows_gap(app), 60)
                return
        await servers.restore(backup)
        async with shop.app(**settings).running() as app:
            await shop.gets(servers.primary, 4)
            assert shows_gap(app)


async def move_the_slot(server):
    """Let the slot of a running reader begin behind all that was written until now."""
    end = await server.fetchval("select pg_current_wal_insert_lsn()")

    async def has_moved():
        await server.execute("select pg_current_xact_id(), pg_log_standby_snapshot()")
        return await server.fetchval(
            "select restart_lsn > $1 from pg_replication_slots where slot_name = $2", end, SLOT
        )

    await eventually(has_moved, 60)


@pytest.mark.long
@pytest.mark.repetition
@pytest.mark.parametrize("event", ["crash", "failover", "crash, and a new slot"])
async def test_a_restart_after_a_recovery_keeps_the_slot(event):
    async with pair() as servers:
        is_failover, is_new = event == "failover", "new slot" in event
        await servers.configure(sync_slots=is_failover, hold_back=is_failover)
        await servers.primary.execute(f"{TABLE}; insert into orders values (1)")
        shop = Shop(servers.url, snapshot=True, failover=is_failover)
        copy = "select started_at from streamfw.table_copy where finished"
        async with shop.app().running():
            started = await eventually(lambda: servers.primary.fetchval(copy), 60)
            await move_the_slot(servers.primary)
            if is_failover:
                await servers.slots_synced()
        if is_failover:
            await servers.promote(planned=True)
        else:
            await servers.primary.crash()
            await servers.primary.start()
        await servers.primary.restart()
        if is_new:
            await servers.primary.drop_slot(SLOT)
            await servers.primary.execute(f"select pg_create_logical_replication_slot('{SLOT}', 'pgoutput')")
        async with shop.app().running() as app:
            await shop.gets(servers.primary, 2)
            assert shows_gap(app) if is_new else is_well(app)
        assert (await servers.primary.fetchval(copy) != started) == is_new


@newest
async def test_another_owner_of_the_publication_is_no_gap(server, sql):
    follower, shop = Follower(server), Shop(server.dsn, server.database)
    await follower.run(sql)
    name = (await made(sql))[0]
    await server.administer(f"alter publication {name} owner to pg_database_owner")
    await follower.run(sql)
    assert await shop.gaps() == []
    await server.administer(f"""alter publication {name} set (publish = 'insert');
        alter publication {name} set (publish = 'insert, update, delete, truncate')""")
    await follower.run(sql)
    assert ["it was altered" in reason for reason in await shop.gaps()] == [True]


@pytest.mark.long
async def test_a_commit_between_two_open_transactions_waits_for_the_standby():
    """It moves neither end of the primary's snapshot."""
    async with pair() as servers:
        await servers.configure()
        await servers.primary.execute(f"{TABLE}; create table other (id int)")
        shop = Shop(servers.url, max_stall=0.5)
        async with shop.app(log_host=servers.log_host).running() as app:
            await shop.gets(servers.primary, 1)
            older, writer = await servers.primary.facts.connect(), await servers.primary.facts.connect()
            await older.execute("begin; insert into other values (1)")
            await writer.execute("begin; insert into orders values (2)")
            await shop.gets(servers.primary, 3)
            await servers.cut_off()
            await writer.execute("commit")
            await writer.close()
            await eventually(lambda: "the primary's commits" in str(app.health()) and not app.health().ok, 60)
            await servers.reconnect()
            await eventually(lambda: len(shop.seen) == 3 and is_well(app), 60)
            await older.close()
