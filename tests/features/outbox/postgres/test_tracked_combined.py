"""Tracked messages with transactions, an inbox, other apps, and servers that are away."""

import asyncio
from typing import Annotated, Any

import pytest

from streamfw import App, Backoff, UnitConnection, subscriber
from streamfw.brokerkit.header_column import encode
from streamfw.errors import BrokerUnavailable, Rejected, Unavailable
from streamfw.inbox import Inbox
from streamfw.message import Headers
from streamfw.outbox import Outbox, Tracked
from streamfw_postgres.outbox.tracked_tables import TRACKED
from streamfw_postgres.schema import migrations
from tests.features.outbox.postgres.kit import Target, brokers, empty
from tests.helpers import eventually
from tests.services.proxy import Proxy

COUNT = "select count(*) from streamfw.tracked"
QUICK = Backoff(first=0.05, max=0.1)


async def test_a_row_outlives_a_commit_that_fails(url, sql):
    tracked, rows = Tracked("db", ["orders"]), []
    await sql.execute("create table once (n int unique deferrable initially deferred)")

    @subscriber("orders", transactional="db", middleware=[tracked], backoff=QUICK)
    async def handle(order: int, db: Annotated[Any, UnitConnection]) -> None:
        rows.append(await db.fetchval(COUNT))
        if len(rows) < 3:
            await db.execute("insert into public.once values (1), (1)")

    async with App(handle, brokers=brokers(url, "memory://"), publish_middleware=[tracked]).running() as app:
        await app.publish("orders", 1)
        await eventually(empty(sql, "tracked"))
    assert rows == [1, 1, 1]


@pytest.mark.sampled
@pytest.mark.parametrize(("broker", "form"), [("events", "lease"), ("db", "lease"), ("db", "rowlock")])
async def test_a_publish_in_a_transaction_is_tracked_with_the_commit(url, sql, broker, form):
    @subscriber("orders", broker=broker, transactional="db", attempts=1)
    async def sell(order: int) -> None:
        await asyncio.gather(app.publish_many("sold", [order, order]), app.publish("log", order, broker="db"))
        for unfit in ({"key": "a\0"}, {"message_id": "\ud800"}):
            with pytest.raises(Rejected):  # and the transaction goes on
                await app.publish("sold", 9, **unfit)
        if order == 1:
            raise ValueError("no stock")

    target = Target("a")
    every = {"default": target, "db": {"url": url, "form": form}, "events": "memory://"}
    app = App(sell, name="default", brokers=every, publish_middleware=[Tracked("db", ["sold"])])
    async with app.running():
        await app.publish_many("orders", [1, 2], broker=broker)
        await eventually(lambda: 2 in target.numbers)
    assert target.numbers == [2, 2]
    assert await sql.fetchval(COUNT) == 2


async def test_one_id_for_two_names_and_a_duplicate_behind_an_inbox(url, sql):
    tracked, seen = Tracked("db", ["a", "b"]), []

    @subscriber("a", middleware=[Inbox("db"), tracked])
    async def handle(order: int) -> None:
        seen.append(order)

    async with App(handle, brokers=brokers(url, "memory://"), publish_middleware=[tracked]).running() as app:
        await app.publish("b", 2, message_id="same")
        for _ in range(2):
            await app.publish("a", 1, message_id="same")
            await eventually(lambda: sql.fetchval("select array_agg(body) = '{2}' from streamfw.tracked"))
    assert seen == [1]


@pytest.mark.sampled
@pytest.mark.parametrize("by_setting", [False, True])
async def test_each_app_publishes_its_own_again_after_the_delay(url, sql, monkeypatch, by_setting):
    def app_of(target, **options):
        return App(brokers=brokers(url, target), publish_middleware=[Tracked("db", ["sold"], again=1, **options)])

    a, b, moved = Target("a"), Target("b"), Target("c")
    async with app_of(a).running() as app:
        await app.publish("sold", 1)
    async with app_of(b).running() as app:
        await app.publish("sold", 2, delay=600)
        await app.publish("sold", 3, delay=0.5)
        await eventually(lambda: len(b.got) >= 3)
    assert (b.numbers[:3], b.got[2].delay) == ([2, 3, 3], 0)
    if by_setting:
        monkeypatch.setenv("STREAMFW_OUTBOX_ALIASES", "memory://a")
    async with app_of(moved, aliases=[] if by_setting else ["memory://a"]).running():
        await eventually(lambda: set(moved.numbers) == {1})


async def test_rows_of_the_first_version_are_sent_and_ended(database, sql):
    await migrations.apply(sql, "streamfw", migrations.MigrationSeries("tracked", TRACKED.migrations[:1]))
    headers = encode(Headers({"streamfw-tracked": "1", "streamfw-outbox-name": "sold"}))
    await sql.execute("insert into streamfw.tracked values ('id', 'default', now(), now(), null, $1, '7')", headers)
    tracked, seen = Tracked("db", ["sold"]), []

    @subscriber("sold", middleware=[tracked])
    async def handle(order: int) -> None:
        seen.append(order)

    async with App(handle, brokers=brokers(database.dsn, "memory://"), publish_middleware=[tracked]).running():
        await eventually(empty(sql, "tracked"))
    assert seen == [7]


async def test_a_store_that_is_away_is_unhealthy_and_logged_once(url, database, caplog):
    tracked = Tracked("db", ["sold"], again=1)
    async with Proxy.to_tcp("127.0.0.1", database.port) as proxy:
        there = database.at("localhost", proxy.port).dsn
        async with App(brokers=brokers(there, "memory://"), publish_middleware=[tracked]).running() as app:
            await proxy.refuse()
            proxy.cut()
            await eventually(lambda: not app.health().components["tracked"].ok)
            await proxy.listen()
            await eventually(lambda: app.health().ok)
    assert caplog.text.count("reading tracked messages failed") == 1


@pytest.mark.sampled
@pytest.mark.parametrize("way", ["always", "tracked"])
async def test_the_app_starts_and_stores_while_the_target_is_away(url, other, way):
    seen = []

    @subscriber("sold")
    async def ship(order: int) -> None:
        seen.append(order)

    options = {"outbox": Outbox("db", always=True, backoff=QUICK)}
    if way == "tracked":
        options = {"publish_middleware": [Tracked("db", ["sold"], acknowledged_elsewhere=["sold"])]}
    async with Proxy.to_tcp("127.0.0.1", other.port) as proxy:
        await proxy.refuse()
        app = App(ship, name="default", brokers=brokers(url, other.at("localhost", proxy.port).dsn), **options)
        async with app.running():
            pass  # it also stops without the target
        async with app.running():
            await app.publish("sold", 1)
            direct = asyncio.gather(app.publish_unique("other", 1, "key"), app.publish_many("untracked", [1]))
            with pytest.raises(BrokerUnavailable, match="connecting to broker 'default'"):
                await app.request("untracked", 1, int, timeout=0.05)
            await proxy.listen()
            placed, (identity,) = await direct
            assert (placed.how, type(identity)) == ("new", str)
            await eventually(lambda: seen == [1] and app.health().ok)


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("wait", [None, 5])
async def test_an_untracked_publish_waits_until_the_stop_or_its_limit(url, unused_tcp_port, wait):
    away = f"postgres://127.0.0.1:{unused_tcp_port}/shop"
    app = App(brokers=brokers(url, away), publish_middleware=[Tracked("db", ["sold"])])
    app.settings.wait = wait
    async with app.running():
        waiting = asyncio.create_task(app.publish("untracked", 1))
        await asyncio.wait([waiting], timeout=None if wait else 0.05)
        assert waiting.done() == bool(wait)
    with pytest.raises(Unavailable, match="connecting to broker 'default'"):
        await waiting


@pytest.mark.sampled
@pytest.mark.parametrize("way", ["always", "tracked"])
async def test_a_late_broker_gets_the_backlog_when_the_new_group_exists(url, other, way):
    seen = []

    @subscriber("sold", group="new")
    async def ship(order: int) -> None:
        seen.append(order)

    options = {"outbox": Outbox("db", always=True, backoff=QUICK)}
    if way == "tracked":
        options = {"publish_middleware": [Tracked("db", ["sold"], acknowledged_elsewhere=["sold"])]}
    there = await other.connect()
    await there.execute("select streamfw.register_group('sold', 'old')")
    async with Proxy.to_tcp("127.0.0.1", other.port) as proxy:
        await proxy.refuse()
        async with App(ship, brokers=brokers(url, other.at("localhost", proxy.port).dsn), **options).running() as app:
            await app.publish("sold", 1)
            async with there.transaction():
                await there.execute("select streamfw.ensure_queue('sold')")  # registering a group waits for this
                await proxy.listen()
                await eventually(lambda: "subscribers have not started" in str(app.health().components))
            await eventually(lambda: seen == [1])
    await there.close()


@pytest.mark.parametrize("scheme", ["kafka", "amqp"])
async def test_it_starts_without_kafka_or_rabbitmq(url, sql, scheme, unused_tcp_port):
    app = App(brokers=brokers(url, f"{scheme}://127.0.0.1:{unused_tcp_port}"), outbox=Outbox("db", always=True))
    async with app.running():
        await app.publish("sold", 1)
        await eventually(lambda: "connecting to broker" in app.health().components["relay_default"].detail)
    assert await sql.fetchval("select count(*) from streamfw.message") == 1
