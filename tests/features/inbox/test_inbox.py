"""The inbox on real servers: failed commits, neighbours, earlier releases, and messages of other publishers."""

import asyncio
import json
import logging
import time
from datetime import timedelta
from typing import Annotated, Any

import pytest

from streamfw import App, Backoff, Batch, Message, UnitConnection, subscriber
from streamfw.contracts.store.marks import MarkStore
from streamfw.inbox import Inbox
from streamfw.inbox import inbox as inbox_module
from streamfw.inbox.mark_ids import MarkScope
from streamfw.memory import MemoryBroker
from streamfw.message.delivery import Delivery
from streamfw.unit_of_work import after_commit
from streamfw_postgres import PostgresBroker
from streamfw_postgres.inbox.tables import INBOX, InboxStatements
from streamfw_postgres.schema.identifiers import with_schema
from streamfw_postgres.schema.migrations import MigrationSeries, apply
from streamfw_rabbit import MemoryOffsets, RabbitQueue, Stream
from tests.brokers.kafka import kafka_apps
from tests.brokers.postgres.postgres_kit import kit
from tests.brokers.rabbit.rabbit_broker_kit import outgoing, raw
from tests.features.inbox.inbox_version_1 import InboxStatements as Earlier
from tests.helpers import eventually
from tests.services.proxy import Proxy

pytestmark = pytest.mark.postgres

QUICK = Backoff(first=0.001, jitter=False)
modes = pytest.mark.parametrize("mode", ["transactional", "done", "claim"])


@pytest.fixture
async def sql(database):
    connection = await database.connect()
    yield connection
    await connection.close()


@pytest.fixture(params=["postgres", "memory"])
def store(request, migrated):
    return MemoryBroker() if request.param == "memory" else on(request.getfixturevalue("database"))


def on(database, **options):
    return PostgresBroker(database.dsn, auto_migrate=True, **options)


def reader(store, seen, mode="done", *, name="shop", source="orders", broker="memory://", **inbox):
    @subscriber(source, group="g", transactional="db" if mode == "transactional" else False)
    async def handle(number: int) -> None:
        seen.append(number)

    return App(handle, name=name, brokers={"default": broker, "db": store}, middleware=[Inbox("db", mode, **inbox)])


async def acked(app, count):
    await eventually(lambda: sum(one.counters["acked"] for one in app.snapshot().subscribers) >= count, 90)


async def feed(app, *numbers, to="orders"):
    async with app.running():
        for number in numbers:
            await app.publish(to, number, message_id=str(number))
        await acked(app, len(numbers))


async def earlier(sql, statement, *values):
    return await sql.fetch(with_schema(statement, "streamfw"), *values)


@pytest.mark.slow
@pytest.mark.cases("slow", source="db")
@pytest.mark.parametrize(
    ("source", "marks", "mode", "batch"),
    [
        ("default", "db", "done", None),
        ("default", "db", "claim", Batch(5)),
        ("default", "default", None, None),
        ("default", "db", "transactional", Batch(5)),
        ("db", "db", "claim", None),
        ("db", "default", "done", Batch(5)),
    ],
)
@pytest.mark.usefixtures("migrated")
async def test_a_connection_that_breaks_before_the_commit_leaves_no_mark(database, sql, source, marks, mode, batch):
    await sql.execute("create table effect (n int)")
    ends = []

    async def committed():
        ends.append(await sql.fetchval("select count(*) from effect"))

    @subscriber("orders", broker=source, transactional="db", batch=batch, backoff=QUICK)
    async def handle(number: list[int] if batch else int, db: Annotated[Any, UnitConnection]) -> None:
        await db.execute("insert into effect values (1)")
        await after_commit(committed, lambda: ends.append("rolled back"))
        if not ends:
            await sql.execute("select pg_terminate_backend($1, 60000)", db.get_server_pid())

    async with App(
        handle, name="default", broker="memory://", brokers={"db": on(database)}, middleware=[Inbox(marks, mode)]
    ).running() as app:
        for count in (1, 2):
            await app.publish("orders", 1, message_id="same", broker=source)
            await acked(app, count)
    assert ends == ["rolled back", 1]


@pytest.mark.slow
@modes
async def test_apps_share_marks_only_within_a_scope(store, mode):
    first, second, renamed = [], [], []
    await asyncio.gather(
        feed(reader(store, first, mode), 1, 2, 1), feed(reader(store, second, mode, name="other"), 1, 2, 3, 1)
    )
    await feed(reader(store, renamed, mode, name="renamed", scope="shop"), 1, 2, 3)
    assert (sorted(first), sorted(second), renamed) == ([1, 2], [1, 2, 3], [3])


@pytest.mark.slow
@modes
async def test_one_name_on_two_brokers_with_concurrent_copies(store, mode):
    seen, failing = [], ["default", "east"]
    app = App(broker="memory://", brokers={"east": "memory://", "db": store}, middleware=[Inbox("db", mode)])
    for broker in ("default", "east"):

        @app.subscriber("orders", broker=broker, workers=3, transactional="db", backoff=QUICK)
        async def handle(origin: str) -> None:
            await asyncio.sleep(0.02)
            if origin in failing:
                failing.remove(origin)
                raise ValueError("not yet")
            seen.append(origin)

    async with app.running():
        for broker in ("default", "east") * 3:
            await app.publish("orders", broker, message_id="same", broker=broker)
        await acked(app, 6)
    assert sorted(seen) == ["default", "east"]


@pytest.mark.slow
@modes
async def test_marks_of_both_releases_count_for_each_other(database, sql, mode):
    await apply(sql, "streamfw", MigrationSeries("inbox", INBOX.migrations[:1]))
    await earlier(sql, Earlier.ADD, ["g/orders"], ["1"])
    await apply(sql, "streamfw", INBOX)
    await earlier(sql, Earlier.CLAIM, ["g/orders"] * 2, ["2", "4"], ["dead"] * 2, [0, 0])
    await earlier(sql, Earlier.FINISH, ["g/orders"], ["2"])
    seen = []
    await feed(reader(on(database), seen, mode), 1, 2, 3, 4, 4)
    assert seen == [3, 4]
    assert await earlier(sql, Earlier.KNOWN, ["g/orders"], ["3"])
    assert not await earlier(sql, Earlier.ADD, ["g/orders"], ["3"])
    assert (await earlier(sql, Earlier.CLAIM, ["g/orders"], ["3"], ["old"], [60]))[0][2] == 0


@pytest.mark.usefixtures("migrated")
async def test_each_mark_has_the_keep_of_its_inbox(database, sql, monkeypatch):
    monkeypatch.setattr(inbox_module, "_PRUNE_SECONDS", 0.02)

    async def left():
        return sorted(row[0] for row in await sql.fetch("select message_id from streamfw.inbox"))

    async def pruned():
        return await left() == ["1", "2", "theirs"]

    short = reader(on(database), [], name="short", keep=timedelta(hours=1))
    await feed(reader(on(database), [], keep=timedelta(days=30)), 1, 2)
    await feed(short, 2, 3)
    await earlier(sql, Earlier.ADD, ["g/orders", "h/orders"], ["ours", "theirs"])
    await sql.execute("update streamfw.inbox set marked_at = marked_at - interval '2 hours'")
    async with short.running():
        await eventually(pruned)
        await earlier(sql, Earlier.PRUNE, 3600, 100)
        assert await left() == ["1", "2"]
        assert await short.connection("db").mark_store.prune_inbox(3600) == 2, "the operator decides"


@pytest.mark.slow
@modes
@pytest.mark.usefixtures("migrated")
async def test_an_outage_shows_in_health_and_not_all_over_the_log(database, mode, monkeypatch, caplog):
    monkeypatch.setattr(inbox_module, "_PRUNE_SECONDS", 0.02)
    monkeypatch.setattr("streamfw.inbox.state.InboxState.retry_after", 0.02)
    server, seen = database.over_tcp(), []
    async with (
        Proxy.to_tcp(server.host, server.port) as proxy,
        reader(on(server.at("127.0.0.1", proxy.port)), seen, mode).running() as app,
    ):
        for count in (0, 50):
            await proxy.refuse()
            proxy.cut()
            await app.publish_many("orders", range(count))
            await eventually(lambda: not app.health().components["inbox"].ok, 60)
            await asyncio.sleep(0.2)
            await proxy.listen()
            await acked(app, count)
            await eventually(lambda: app.health().ok, 60)
    assert sorted(seen) == list(range(50))
    assert sum(record.levelno >= logging.WARNING for record in caplog.records) < 15


async def test_looking_for_old_marks_reads_none_that_must_stay(sql):
    await apply(sql, "streamfw", INBOX)
    await sql.execute("""
        insert into streamfw.inbox (consumer, message_id, marked_at, keep)
        select 'h/orders', n, now() - interval '2 days', case when n % 2 = 0 then interval '30 days' end
        from generate_series(1, 10000) n; analyze streamfw.inbox""")
    ((plan,),) = await earlier(
        sql, f"explain (analyze, buffers, format json) {InboxStatements.EXPIRE}", 60, 2000, ["g"]
    )
    top = json.loads(plan)[0]["Plan"]
    assert top["Shared Hit Blocks"] + top["Shared Read Blocks"] < 20, plan


class Positioned(Delivery):
    def id_is_position(self):
        return True


def record(body, timestamp, kind=Positioned):
    message = kind(name="t", body=body, message_id="t-0-0", timestamp=timestamp)
    return MarkScope("shop", "default", 60).mark_id("t-0-0", message)


async def test_records_of_one_position_and_their_copies(store):
    async with store.connect() as connection:
        marks = MarkStore.of(connection).marks()
        three = [record(b"a", 1), record(b"b", 1), record(b"a", 2)]
        assert await marks.add("c", three) == three
        assert not await marks.add("c", [*three, record(b"a", 3, Message)])
        assert await marks.add("c", [record(b"c", 3, Message)])


@pytest.mark.usefixtures("migrated")
async def test_an_earlier_mark_does_not_count_for_a_later_record(database):
    async with kit(database) as opened:
        marks, now = MarkStore.of(opened.connection).marks(), time.time()
        await opened.connection._access.require_tables(INBOX)
        await opened.sql.execute("insert into streamfw.inbox values ('c', 't-0-0', now() - interval '1 hour')")
        before, later, wrong_clock = (record(b"a", now + hours * 3600) for hours in (-2, 0, 9))
        assert await marks.known("c", [before, later, wrong_clock]) == {before, wrong_clock}
        assert await marks.add("c", [before, later]) == [later]


@pytest.mark.kafka
async def test_a_kafka_topic_that_is_created_again(kafka, database):
    name, seen = await kafka_apps.topic(kafka, 1), []
    app = reader(on(database), seen, source=name, broker=kafka_apps.broker_of(kafka))
    await kafka_apps.fill(kafka, name, [b"1", b"2", b"3"], partition=0)
    async with app.running():
        await acked(app, 3)
    await kafka.delete_topic(name)
    await kafka.create_topic(name, 1)
    await kafka_apps.fill(kafka, name, [b"1", b"5", b"6", b"7"], partition=0)
    async with app.running():
        await acked(app, 4)
        await app.seek("handle", "earliest")
        await acked(app, 8)
    assert seen == [1, 2, 3, 1, 5, 6, 7]


async def without_ids(app, numbers):
    messages = [outgoing("orders", b"%d" % number, message_id="", headers={"from": "afar"}) for number in numbers]
    assert not any(await app.forward(messages))


@pytest.mark.rabbit
async def test_rabbit_messages_without_ids(rabbit, database, caplog):
    seen = []
    async with reader(on(database), seen, source=RabbitQueue("orders"), broker=rabbit.url).running() as app:
        await without_ids(app, range(5))
        await acked(app, 5)
    assert seen == list(range(5))
    assert caplog.text.count("has no id") == 1


@pytest.mark.rabbit
async def test_a_rabbit_stream_that_is_created_again(rabbit, database):
    seen = []
    for numbers in ([1, 2, 3], [4, 5, 6, 7]):
        for new in (numbers, []):  # the second run reads them again
            source = Stream("orders", store=MemoryOffsets())
            async with reader(on(database), seen, source=source, broker=rabbit.url).running() as app:
                await without_ids(app, new)
                await acked(app, len(numbers))
        async with raw(rabbit) as other:
            await other.delete("orders")
    assert seen == [1, 2, 3, 4, 5, 6, 7]
