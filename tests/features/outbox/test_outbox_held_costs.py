"""What held rows cost: copies for the other groups of a full queue, and rows that the store reads."""

import secrets
import sqlite3
from collections import Counter
from contextlib import AsyncExitStack

import pytest

from streamfw import App, Backoff, subscriber
from streamfw.errors import Unroutable
from streamfw.outbox import Tracked, refused_names, set_aside_queues
from streamfw_mysql import MySqlBroker
from streamfw_postgres import PostgresBroker
from streamfw_rabbit import Exchange, RabbitBroker, RabbitQueue
from tests.features.outbox.test_outbox_refusals import (
    Login,
    LoginConnection,
    Site,
    _short_pauses,  # noqa: F401
    full_queue,
    problem,
    sqlite_site,  # noqa: F401
)
from tests.helpers import eventually, worked_off
from tests.services import mysql as mysql_services


def set_aside_count(app):
    return app.snapshot().components[0].gauges["held"]


def tries(login):
    return Counter(int(one.body) for one in login.tried)


@pytest.mark.slow
@pytest.mark.cases("repetition", delay=[0.01])
@pytest.mark.parametrize(
    ("key_of", "relays", "delay"), [(str, 1, 0), (lambda _: None, 2, 0), (lambda n: str(n % 3), 2, 0.01)]
)
async def test_one_message_probes_a_full_queue(sqlite_site, key_of, relays, delay):  # noqa: F811
    login = Login(got := [], placed=full_queue)
    async with AsyncExitStack() as stack:
        apps = [await stack.enter_async_context(sqlite_site.app(login).running()) for _ in range(relays)]
        for number in range(40):
            await apps[number % relays].publish("placed", number, key=key_of(number), delay=delay)
        await eventually(lambda: max(tries(login).values(), default=0) > 6 and "40 messages wait" in problem(apps[0]))
        assert len([number for number, count in tries(login).items() if count > 1]) == 1
        login.refuses.clear()
        await eventually(lambda: len(got) == 40)
    assert sorted(number for _, _, number in got) == list(range(40))


async def test_relays_share_the_pause_between_two_probes(sqlite_site, monkeypatch):  # noqa: F811
    """The first relay has a long pause. The second one would try again and again."""
    monkeypatch.setattr(set_aside_queues, "GRACE_SECONDS", 6000)
    refusals, refused = [], set_aside_queues.RefusedNameState.record_refusal
    monkeypatch.setattr(
        set_aside_queues.RefusedNameState, "record_refusal", lambda *arguments: refusals.append(refused(*arguments))
    )
    first, second = Login([], placed=full_queue), Login([], placed=full_queue)
    async with sqlite_site.app(first, backoff=Backoff(first=6000, max=6000)).running() as app:
        await app.publish("placed", 0)
        await eventually(lambda: refusals)
        async with sqlite_site.app(second).running():
            await eventually(lambda: len(refusals) > 5)
    assert len(second.tried) == 1


@pytest.mark.slow
async def test_one_tracked_message_of_each_look_probes_a_full_queue(sqlite_site):  # noqa: F811
    login, tracked = Login(got := [], placed=full_queue), Tracked(names=["placed"], again=1)
    brokers = {"default": login, "db": sqlite_site.store()}
    async with App(brokers=brokers, store="db", publish_middleware=[tracked]).running() as app:
        await app.publish_many("placed", range(40))
        await eventually(lambda: len(tries(login)) == 40 and len(login.tried) > 41)
        assert len(login.tried) < 60
        login.refuses.clear()
        await eventually(lambda: len(set(got)) == 40)


@pytest.mark.slow
async def test_a_queue_with_little_room_gets_small_calls(sqlite_site, monkeypatch):  # noqa: F811
    """Each success of the probe would otherwise send the other groups all held rows again."""
    accept, room = LoginConnection.publish, [0]

    async def as_far_as_there_is_room(self, messages):
        fitting, refused = messages[: room[0]], messages[room[0] :]
        room[0] = room[0] - len(fitting) if not refused else 2 * is_read
        login.tried += refused
        return [*await accept(self, fitting), *(full_queue() for _ in refused)]

    monkeypatch.setattr(LoginConnection, "publish", as_far_as_there_is_room)
    login, is_read = Login(got := []), False
    async with sqlite_site.app(login).running() as app:
        await app.publish_many("placed", range(24))
        await eventually(lambda: "24 messages wait" in problem(app))
        is_read, before = True, len(login.tried)
        await eventually(lambda: len(got) == 24)
    assert len(login.tried) - before < 2 * 24


async def test_a_key_that_stays_refused_does_not_keep_the_others_of_its_name(sqlite_site, monkeypatch):  # noqa: F811
    accept, full = LoginConnection.publish, set("wxyz")

    async def by_partition(self, messages):
        return [full_queue() if one.key in full else (await accept(self, [one]))[0] for one in messages]

    monkeypatch.setattr(LoginConnection, "publish", by_partition)
    monkeypatch.setattr(refused_names, "SEARCH_AFTER_SECONDS", 0.0)
    monkeypatch.setattr(refused_names, "_MIN_SEARCH_INTERVAL", 0.0)
    async with sqlite_site.app(Login(got := [])).running() as app:
        for number, key in enumerate("wxyzwxyz"):
            await app.publish("placed", number, key=key)
        await eventually(lambda: set_aside_count(app) == 8)
        full -= set("yz")
        await eventually(lambda: set_aside_count(app) == 4)
    assert sorted(got, key=lambda one: one[0]) == [
        (key, "placed", n) for key, n in zip("yyzz", (2, 6, 3, 7), strict=True)
    ]


@pytest.mark.rabbit
async def test_the_healthy_group_beside_a_full_one_on_rabbit(sqlite_site, rabbit):  # noqa: F811
    name, got = f"orders-{secrets.token_hex(4)}", Counter()

    @subscriber(name, group="healthy")
    async def note(number: int) -> None:
        got[number] += 1

    async with App(note, broker=rabbit.url).running(), RabbitBroker(rabbit.url).aio_pika() as connection:
        arguments = {"x-max-length": 0, "x-overflow": "reject-publish"}
        full = await (await connection.channel()).declare_queue(f"{name}.full", durable=True, arguments=arguments)
        await full.bind(name, "#")
        async with sqlite_site.app(rabbit.url).running() as app:
            for number in range(40):
                await app.publish(name, number, key=str(number))
            await eventually(lambda: len(got) == 40 and max(got.values()) > 6 and "queue is full" in problem(app))
            assert len([number for number, count in got.items() if count > 1]) == 1
            await full.delete(if_unused=False, if_empty=False)
            await eventually(lambda: set_aside_count(app) == 0 and app.health().ok)


# -- rows that the store reads. Each fixture returns a site, and a function that counts them while no app runs.


@pytest.fixture
def sqlite_reads(sqlite_site, monkeypatch):  # noqa: F811
    steps, connect = [], sqlite3.connect

    def counting(*arguments, **options):
        connection = connect(*arguments, **options)
        connection.set_progress_handler(lambda: steps.append(1), 20)  # about the steps for one row
        return connection

    async def reads():
        return len(steps)

    monkeypatch.setattr(sqlite3, "connect", counting)
    return sqlite_site, reads


@pytest.fixture
async def postgres_reads(migrated, database):
    sql = await database.connect()
    await sql.execute("alter table streamfw.message set (autovacuum_enabled = off)")

    async def reads():
        others = "from pg_stat_activity where datname = current_database() and pid <> pg_backend_pid()"
        await eventually(lambda: sql.fetchval(f"select count(*) = 0 {others}"))  # a session reports when it ends
        return await sql.fetchval(
            "select seq_tup_read + idx_tup_fetch from pg_stat_user_tables where relname = 'message'"
        )

    yield Site(lambda: PostgresBroker(database.dsn)), reads
    await sql.close()


@pytest.fixture
def mysql_reads(services_directory):
    async def reads():
        counters = mysql.sql("show global status like 'Handler_%'")
        return sum(int(n) for name, n in counters if name.startswith(("Handler_read_", "Handler_icp_att")))

    with mysql_services.own(services_directory) as server:  # the counters are of the whole server
        mysql = server.facts.create()
        yield Site(lambda: MySqlBroker(mysql.url, ssl_mode="disabled", poll=0.05)), reads


@pytest.fixture
def counted(store, request, migrated):
    return request.getfixturevalue(f"{store}_reads")


@pytest.mark.long
@pytest.mark.cases("repetition", store=["mysql"], keys=[1])
@pytest.mark.parametrize("keys", [1, 10**6])
@pytest.mark.parametrize("store", ["sqlite", "postgres", "mysql"])
async def test_a_publish_and_a_retry_read_few_of_the_held_rows(store, counted, keys):
    (site, reads), backlog = counted, 5000
    login = Login(got := [], placed=lambda: Unroutable("nobody reads it"), paid=full_queue)
    async with site.app(login).running() as app:
        for name in login.refuses:
            await app.publish_many(name, range(backlog // 2), key_of=lambda number: str(number % keys))
        await worked_off(lambda: abs(backlog - set_aside_count(app)))
    before = await reads()
    async with site.app(login).running() as app:
        await eventually(lambda: "nobody reads it" in problem(app) or "full" in problem(app))
        for number in range(20):
            for name in ("placed", "ship"):
                await app.publish(name, number, key=str(number % keys))
            await eventually(lambda number=number: len(got) > number and set_aside_count(app) == backlog + number + 1)
    assert await reads() - before < 10 * backlog  # the start counts the rows


@pytest.mark.rabbit
async def test_a_tracked_message_reaches_a_full_queue_although_another_group_has_acknowledged_it(rabbit):
    tracked, billed, shipped = Tracked("db", ["orders"], again=1, in_memory=True), [], []
    exchange = Exchange("orders", "fanout")
    narrow = RabbitQueue("shipping", type="classic", exchange=exchange, max_length=1, overflow="reject-publish")

    @subscriber(RabbitQueue("billing", type="classic", exchange=exchange), middleware=[tracked])
    async def bill(order: int) -> None:
        billed.append(order)

    @subscriber(narrow)
    async def ship(order: int) -> None:
        shipped.append(order)

    async with App(ship, broker=rabbit.url).running():
        pass
    async with App(
        bill, brokers={"default": rabbit.url, "db": "memory://"}, publish_middleware=[tracked]
    ).running() as app:
        for order in range(3):
            await app.publish("orders", order)
        await eventually(lambda: len(billed) == 3)
        async with App(ship, broker=rabbit.url).running():
            await eventually(lambda: set(shipped) == {0, 1, 2})
    assert billed == [0, 1, 2]
