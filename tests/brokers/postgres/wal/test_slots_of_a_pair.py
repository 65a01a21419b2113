"""The slots of `Wal`, capture and an outbox with a primary and a standby: docs/changes/failover.md."""

import asyncio
import re
from pathlib import Path
from typing import Any

import psycopg
import pytest

from streamfw import App, subscriber
from streamfw.errors import BrokerRefused, Unroutable
from streamfw.integrations.sync import SyncApp
from streamfw.outbox import Outbox
from streamfw.util.sync_bridge import run_in_this_thread
from streamfw_postgres import PostgresBroker, Wal
from streamfw_postgres.capture import capture, create_missing
from streamfw_postgres.publish import emit_slots
from streamfw_postgres.wal import failover
from tests.helpers import eventually
from tests.services.postgres import NEWEST, OLDEST, Kind, own, run_directory
from tests.services.postgres_pair import BEFORE_UPGRADE, Node, Pair, UpgradeRefused, pair

from .kit import Order

pytestmark = pytest.mark.slow
PAGE = Path(__file__).parents[4] / "docs/changes/failover.md"
TABLE = "create table orders (id int primary key, item text not null)"
SLOT = "outbox"


class Shop:
    """Apps on one database, and what they have delivered."""

    def __init__(self, url: str, log_host: str | None = None) -> None:
        self.url, self.log_host = url, log_host
        self.rows: set[int] = set()
        self.messages: set[int] = set()

    def broker(self) -> PostgresBroker:
        return PostgresBroker(self.url, auto_migrate=True, log_host=self.log_host)

    def _app(self, *handlers: Any, **options: Any) -> App:
        outbox = Outbox("db", emit=True, always=True, slot=SLOT, **options)
        return App(*handlers, name="shop", brokers={"default": "memory://", "db": self.broker()}, outbox=outbox)

    def web(self) -> App:
        """An app that only publishes."""
        return self._app(relay=False)

    def worker(self, tables: bool = True, failover: bool = False) -> App:
        @subscriber(Wal("orders", slot="orders", failover=failover), broker="db")
        async def changed(order: Order) -> None:
            self.rows.add(order.id)

        @subscriber("placed")
        async def placed(number: int) -> None:
            self.messages.add(number)

        return self._app(placed, *[changed] * tables, failover=failover)

    async def sell(self, primary: Node, number: int) -> None:
        """Commit a row and a message, without a running app."""
        sql = await primary.facts.connect()
        try:
            async with sql.transaction():
                await sql.execute("insert into orders values ($1, 'tea')", number)
                await self.web().publish("placed", number, using=sql)
        finally:
            await sql.close()

    async def prepare(self, app: App) -> None:
        """Do what ``streamfw postgres wal`` does."""
        subscriptions = [one.subscription for one in app.build().subscribers if one.broker == "db"]
        async with self.broker().connect() as connection:
            await connection.slot_commands.prepare_log(subscriptions)


async def a_process_is_listed(primary: Node) -> None:
    await eventually(lambda: primary.fetchval("select to_regclass('streamfw.process')"))
    await eventually(lambda: primary.fetchval("select count(*) from streamfw.process"))


async def refused(app: App, text: str) -> None:
    with pytest.raises(BrokerRefused, match=text):
        async with app.running():
            pass


def failover_warnings(caplog: pytest.LogCaptureFixture) -> str:
    return "\n".join(r.message for r in caplog.records if r.levelname == "WARNING" and "failover=True:" in r.message)


async def follow(servers: Pair, block: str, conninfo: str) -> list[Any]:
    """Execute a block of the page where it says, and return the last rows."""
    where, *statements = block.splitlines()
    node = {"-- on the primary": servers.primary, "-- on the standby": servers.standby}[where]
    for statement in statements:
        rows = await node.fetch(statement.replace("host=primary.example user=replicator", conninfo))
    return [row[0] for row in rows]


@pytest.mark.long
async def test_the_recipe_keeps_the_existing_slots_of_wal_and_an_outbox(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(failover, "CHECK_INTERVAL", 0.2)
    caplog.set_level("INFO", "streamfw.postgres")
    *steps, synced, promote = re.findall(r"```sql\n(.*?)```", PAGE.read_text(), re.DOTALL)
    async with pair() as servers:
        primary, shop = servers.primary, Shop(servers.url)
        conninfo = f"host=127.0.0.1 port={primary.facts.port} user=postgres password={primary.facts.password}"
        await servers.standby.set(primary_conninfo=conninfo)
        await primary.execute(TABLE)
        await shop.prepare(shop.worker())
        await shop.sell(primary, 1)  # waits in slots that are no failover slots yet
        async with shop.worker(failover=True).running():
            await eventually(lambda: shop.rows == shop.messages == {1})
            await eventually(lambda: "has not synced slot 'outbox'" in failover_warnings(caplog))
            told = failover_warnings(caplog)
            assert "no standby follows the primary through a physical slot" in told
            assert "synchronized_standby_slots is empty" in told
            assert "lacks primary_slot_name, hot_standby_feedback = on, sync_replication_slots = on, a dbname" in told
            assert primary.facts.password not in caplog.text
            for block in steps:
                await follow(servers, block, conninfo)
            await servers.slots_synced()  # only hastens it
            assert sorted(await follow(servers, synced, conninfo)) == ["orders", SLOT]
            await eventually(lambda: "the faults that were reported are mended" in caplog.text)
        await refused(Shop(servers.url, servers.log_host).worker(), "its copy of a failover slot")
        await shop.sell(primary, 2)  # reaches the standby, and waits
        await servers.replayed()
        await servers.cut_off()
        await shop.sell(primary, 3)  # never reaches it
        async with shop.worker(failover=True).running():
            await eventually(lambda: "names 'standby', which no standby reads" in failover_warnings(caplog))
            await primary.crash()
            await follow(servers, promote, conninfo)
            await shop.sell(servers.standby, 4)
            await eventually(lambda: 4 in shop.rows & shop.messages, 60)
        assert shop.rows == shop.messages == {1, 2, 4}


@pytest.mark.long
async def test_the_primary_alone_shows_what_a_standby_lacks(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(failover, "CHECK_INTERVAL", 0.1)
    caplog.set_level("INFO", "streamfw.postgres")
    async with pair() as servers:
        await servers.configure(feedback=False, hold_back=True)
        await servers.primary.execute("create role plain login replication password 'plain'")
        await servers.primary.execute("create database shop owner plain")
        shop = Shop(f"postgres://plain:plain@{servers.primary.address}/shop")
        async with shop.worker(tables=False, failover=True).running():
            assert "no standby sends feedback" in failover_warnings(caplog)
            await servers.configure(hold_back=True)
            await eventually(lambda: "no standby synchronizes slots" in failover_warnings(caplog))
            await servers.configure(sync_slots=True, hold_back=True)
            await eventually(lambda: "are mended" in caplog.text)
            await servers.primary.set(synchronized_standby_slots='standby, "gone"')
            await eventually(lambda: "names 'gone', which is no physical slot" in failover_warnings(caplog))


@pytest.mark.long
async def test_an_outbox_refuses_messages_without_its_slot_on_the_standby(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(emit_slots, "CHECK_VALID_SECONDS", 3600.0)  # so only a running app notices a loss
    async with pair() as servers:
        await servers.configure(physical_slot=False)
        primary, shop = servers.primary, Shop(servers.primary.facts.dsn, servers.log_host)
        await primary.execute(TABLE)

        async def is_refused(web: App, text: str) -> None:
            with pytest.raises(Unroutable, match=text):
                await web.publish("placed", 0)
            assert text in web.health().components["outbox_slots"].detail and not web.health().ok
            with psycopg.connect(shop.url) as sql, pytest.raises(Unroutable, match=text):
                # As Django does it: no app runs, and there is no event loop.
                await asyncio.to_thread(run_in_this_thread, shop.web().publish("placed", 0, using=sql), False)

        async with (web := shop.web()).running():
            await is_refused(web, "is missing on log_host")
            await refused(shop.worker(failover=True), "failover=True does not work with log_host=")
            with pytest.raises(BrokerRefused, match="failover=True does not work with log_host="):
                await create_missing(capture(shop.broker(), "memory://", ["orders"], failover=True))
            await shop.prepare(shop.worker(tables=False))
            assert "has no primary_slot_name" in caplog.text
            await web.publish("placed", 1)
            with psycopg.connect(shop.url) as sql:
                await asyncio.to_thread(SyncApp(shop.web()).publish, "placed", 2, using=sql)
            async with shop.worker(tables=False, failover=True).running():
                await eventually(lambda: shop.messages == {1, 2})
            assert "failover=True has no effect with log_host=" in caplog.text

            await servers.standby.stop()
            await eventually(lambda: "on log_host failed" in web.health().components["outbox_slots"].detail)
            await web.publish("placed", 3)  # a standby that is away has not lost its slot
            await primary.execute("create table brief ()")
            await primary.execute("drop table brief")
            await primary.execute("vacuum pg_class")
            await servers.standby.start()
            await eventually(lambda: not web.health().ok)
            await is_refused(web, "a vacuum on the primary has removed rows")
        await refused(shop.worker(tables=False), "a vacuum on the primary has removed rows")


@pytest.mark.long
async def test_a_log_host_that_is_no_standby_of_the_url() -> None:
    async with pair() as servers, pair() as others:
        await servers.configure()
        await others.standby.execute("select pg_promote()")
        await others.standby.execute(f"alter role postgres password '{servers.primary.facts.password}'")
        url = servers.primary.facts.dsn
        await refused(Shop(url, others.log_host).worker(tables=False), "another cluster")
        await servers.standby.execute("select pg_promote()")
        await refused(Shop(url, servers.log_host).worker(tables=False), "is no standby")
        shop = Shop(servers.standby.facts.dsn, servers.log_host)  # the URL leads to the promoted one too
        async with (app := shop.worker(tables=False)).running():
            await app.publish("placed", 1)
            await eventually(lambda: shop.messages == {1})


@pytest.mark.long
async def test_a_new_slot_on_a_standby_does_not_wait_for_ever() -> None:
    """Also for a plain user, who may not ask an idle primary to list its transactions."""
    async with pair(settings={"autovacuum": "off"}) as servers:
        await servers.configure()
        await servers.primary.execute("create role plain login replication password 'plain'")
        await servers.primary.execute("create database shop owner plain")
        await servers.replayed()
        shop = Shop(f"postgres://plain:plain@{servers.primary.address}/shop", servers.log_host)
        await servers.standby.set(recovery_min_apply_delay="1h")
        await refused(shop.worker(tables=False), "recovery_min_apply_delay")
        await servers.standby.set(recovery_min_apply_delay=None)
        for _ in range(3):  # the last ones find nothing else to write
            await shop.prepare(shop.worker(tables=False))
            await servers.standby.execute("select pg_drop_replication_slot($1)", SLOT)


async def test_a_server_without_wal_senders(tmp_path: Path) -> None:
    with own(NEWEST, tmp_path, settings={"max_wal_senders": "0"}) as server:
        await refused(Shop(server.facts.dsn).worker(tables=False), "max_wal_senders is 0")


@pytest.mark.long
async def test_a_relay_without_log_host_serves_a_publisher_with_it() -> None:
    async with pair() as servers:
        shop = Shop(servers.primary.facts.dsn)
        async with shop.worker(tables=False).running():
            await eventually(lambda: servers.primary.fetchval("select bool_or(active) from pg_replication_slots"))
            async with (web := Shop(shop.url, servers.log_host).web()).running():
                await web.publish("placed", 1)
                await eventually(lambda: shop.messages == {1})
                assert web.health().ok


@pytest.mark.postgres15
@pytest.mark.repetition
@pytest.mark.parametrize(
    ("kind", "setting"),
    [
        (OLDEST, "max_slot_wal_keep_size"),
        pytest.param(NEWEST, "max_slot_wal_keep_size", marks=pytest.mark.repetition),
        pytest.param(NEWEST, "idle_replication_slot_timeout", marks=pytest.mark.repetition),
    ],
)
async def test_a_lost_slot_refuses_messages_with_its_reason(kind: Kind, setting: str) -> None:
    with own(kind, run_directory(f"lost-{kind.name}-{setting}")) as server:
        primary, shop = Node(server), Shop(server.facts.dsn)
        await primary.execute(TABLE)
        await shop.prepare(shop.worker(tables=False))

        async def is_lost() -> bool:
            await primary.execute("select pg_current_xact_id(), pg_switch_wal()")
            await primary.execute("checkpoint")
            return bool(await primary.fetchval("select wal_status = 'lost' from pg_replication_slots"))

        async with (web := shop.web()).running():
            await primary.set(**{setting: "1"})
            await eventually(is_lost)
            with pytest.raises(Unroutable, match=f"is lost .*{setting}"):
                await web.publish("placed", 1)
            assert setting in web.health().components["outbox_slots"].detail
        with pytest.raises(Unroutable, match=setting):
            await shop.sell(primary, 2)
        await refused(shop.worker(tables=False), setting)


@pytest.mark.long
async def test_pg_upgrade_accepts_the_slots_after_a_stop() -> None:
    async with pair(BEFORE_UPGRADE, settings={"autovacuum": "off"}) as servers:
        primary, shop = servers.primary, Shop(servers.primary.facts.dsn)
        await primary.execute(TABLE)
        copying = capture(shop.broker(), "memory://", ["orders"])
        async with copying.running(), shop.worker().running():
            await shop.sell(primary, 1)
            await eventually(lambda: shop.rows == shop.messages == {1})
            await eventually(lambda: copying.snapshot().subscribers[0].counters["acked"] == 1)
        # A capture that has sent changes records its clean end, and so counts as a writer. An idle one writes nothing.
        async with capture(shop.broker(), "memory://", ["orders"]).running(), shop.worker().running():
            await a_process_is_listed(primary)  # the capture has run longer, so its report would be due too
        await servers.upgrade()
        await shop.sell(primary, 2)
        async with shop.worker().running():
            await eventually(lambda: shop.rows == shop.messages == {1, 2})


@pytest.mark.long
async def test_a_capture_is_listed_on_request(monkeypatch) -> None:
    monkeypatch.setenv("STREAMFW_LIST_PROCESS", "true")
    async with pair() as servers:
        await servers.primary.execute(TABLE)
        async with capture(Shop(servers.primary.facts.dsn).broker(), "memory://", ["orders"]).running():
            await a_process_is_listed(servers.primary)


@pytest.mark.long
async def test_the_command_before_an_upgrade_passes_other_writes_and_no_change() -> None:
    async with pair(BEFORE_UPGRADE, settings={"autovacuum": "off", "synchronous_commit": "off"}) as servers:
        primary, shop = servers.primary, Shop(servers.primary.facts.dsn)
        await primary.execute(TABLE)
        await shop.prepare(shop.worker())
        await shop.sell(primary, 1)
        await shop.prepare(shop.worker())
        with pytest.raises(UpgradeRefused, match=r'(?s)"orders" has not consumed|"outbox" has not consumed'):
            await servers.upgrade()
        async with shop.worker().running():
            await eventually(lambda: shop.rows == shop.messages == {1})
        await primary.execute("create table others (); select pg_logical_emit_message(true, 'outbox.defaults', '')")
        await shop.prepare(shop.worker())
        await servers.upgrade()


@pytest.mark.long
async def test_the_command_after_an_upgrade_publishes_generated_columns(caplog: pytest.LogCaptureFixture) -> None:
    async with pair(BEFORE_UPGRADE, settings={"autovacuum": "off"}) as servers:
        primary, shop = servers.primary, Shop(servers.primary.facts.dsn)
        await primary.execute(f"""{TABLE}; alter table orders add twice int generated always as (2 * id) stored,
            replica identity full""")
        await shop.prepare(shop.worker())
        if await primary.fetchval("select current_setting('server_version_num')::int >= 180000"):
            await primary.execute("alter publication orders set (publish_generated_columns = none)")  # as before 18
            await primary.execute("delete from streamfw.slot_record")
        async with shop.worker().running():
            await shop.sell(primary, 1)
            await eventually(lambda: shop.rows == shop.messages == {1})
        await servers.upgrade()
        caplog.clear()
        await shop.prepare(shop.worker())
        await primary.execute("update orders set id = 2")
        async with (app := shop.worker()).running():
            await eventually(lambda: shop.rows == {1, 2})
            await eventually(lambda: app.health().ok)
        assert "makes writes fail" not in caplog.text and "has a gap" not in caplog.text
