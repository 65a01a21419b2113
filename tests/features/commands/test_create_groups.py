"""The first positions of groups that are created before they run, and processes that run only some subscribers."""

import os

import asyncpg
import pytest

from streamfw import App, Shared, subscriber
from streamfw.errors import BrokerRefused
from streamfw.memory import MemoryBroker
from streamfw.memory.broker import MemoryConnection
from streamfw_kafka import Topic
from streamfw_postgres import Change, Log, PostgresOffsets, Wal
from streamfw_rabbit import Stream
from tests.features.store.store_kit import collector
from tests.helpers import eventually


@pytest.mark.postgres
@pytest.mark.cases("rabbit", kind="stream")
@pytest.mark.cases("kafka", kind=["topic", "shared topic"])
@pytest.mark.parametrize(
    "kind", ["topic", *(pytest.param(one, marks=pytest.mark.repetition) for one in ("shared topic", "log", "stream"))]
)
async def test_a_group_that_starts_at_the_end_starts_where_it_was_created(kind, request, database, migrated):
    name, brokers = f"orders-{os.urandom(4).hex()}", {"default": database.dsn, "db": database.dsn}
    if kind.endswith("topic"):
        brokers["default"] = f"{request.getfixturevalue('kafka').url}?create_topics=true&partitions=1"
        source = Topic(name, start="latest")
        source = source if kind == "topic" else Shared(source, store="db")
    elif kind == "log":
        source = Shared(Log(name, start="latest"))
    else:
        brokers["default"] = request.getfixturevalue("rabbit").url
        source = Stream(name, offset="next", store=PostgresOffsets(database.dsn, schema="offsets"))
    read, got = collector(source)
    await App(read, name=f"first-{name}", brokers=brokers).create_groups()
    async with App(brokers=brokers).running() as web:
        await web.publish(name, 1)
        await App(read, name=name, brokers=brokers).create_groups()
        await web.publish(name, 2)
        await App(read, name=name, brokers=brokers).create_groups()
        async with App(read, name=name, brokers=brokers).running():
            await web.publish(name, 3)
            await eventually(lambda: {2, 3} <= set(got))
    assert sorted(got) == [2, 3]


@pytest.mark.slow
@pytest.mark.postgres
async def test_a_process_for_one_table_creates_only_the_slots_of_other_groups(database, migrated):
    got, group = [], f"shop_{os.urandom(4).hex()}"

    @subscriber(Wal("a"))
    async def first(change: Change[dict]) -> None:
        got.append("first")

    @subscriber(Wal("b"))
    async def same_slot(change: Change[dict]) -> None:
        got.append("same slot")

    @subscriber(Wal("b"), group=f"{group}_audit")
    async def audit(change: Change[dict]) -> None:
        got.append("audit")

    def only(name):
        app = App(first, same_slot, audit, name=group, broker=f"{database.dsn}&auto_migrate=true")
        app.settings.only = [name]
        return app

    sql = await asyncpg.connect(database.dsn)
    try:
        await sql.execute("create table a (id int primary key); create table b (id int primary key)")
        async with only("first").running():
            await sql.execute("insert into b values (1); insert into a values (1)")
            await eventually(lambda: got == ["first"])
    finally:
        await sql.close()
    async with only("audit").running():
        await eventually(lambda: got == ["first", "audit"])


async def test_a_process_starts_without_the_right_for_the_groups_of_others(monkeypatch, caplog):
    async def refuse(self, subscription, among):
        raise BrokerRefused("access refused")

    @subscriber("audits")
    async def audit(number: int) -> None: ...

    monkeypatch.setattr(MemoryConnection, "create_group", refuse)
    read, got = collector("orders")
    app = App(read, audit, name="shop", broker=MemoryBroker())
    app.settings.only = ["collect"]
    async with app.running():
        await app.publish("orders", 1)
        await eventually(lambda: got == [1])
    assert "creating group 'shop' of 'audits': access refused" in caplog.text
    with pytest.raises(BrokerRefused):
        await app.create_groups()
