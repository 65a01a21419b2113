"""With a store, a service's tables are there, whatever the default broker is."""

import asyncio
import os
import sqlite3
from contextlib import closing
from typing import Annotated

import asyncpg
import msgspec
import pytest

from streamfw import App, DeadLetter, Publisher, QueueTable, subscriber
from streamfw.integrations.sync import SyncApp
from streamfw.jobs import Finished, Jobs
from streamfw.testing import TestApp
from tests.features.store.store_kit import collector, sql
from tests.helpers import eventually
from tests.manual.test_moving import url_of

MAIL = "create table mail (id integer primary key, number integer, message_id text, locked_until integer)"
TABLE = QueueTable("mail", id="id", form="lease", leased_until="locked_until", message_id="message_id")


class Mail(msgspec.Struct):
    number: int


@pytest.fixture
def store(tmp_path):
    sql(tmp_path / "shop.db", MAIL)
    return tmp_path / "shop.db"


@pytest.fixture(params=["without tables", "another database"])
def default(request, tmp_path):
    return f"memory://{os.urandom(4).hex()}" if request.param == "without tables" else f"sqlite:///{tmp_path}/other.db"


def shop(store, default, *handlers, **options):
    return App(*handlers, name="shop", store="db", brokers={"default": default, "db": f"sqlite:///{store}"}, **options)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"broker": "db"}])
@pytest.mark.parametrize("transactional", [False, True])
async def test_its_handler_publishes_on_the_default_broker(store, default, options, transactional):
    @subscriber(TABLE, publishes="sent", transactional=transactional, **options)
    async def send(mail: Mail, audit: Annotated[Publisher[int], "sent"]) -> int:
        await audit.publish(-mail.number)
        return mail.number

    collect, got = collector("sent")
    sql(store, "insert into mail (number) values (7)")
    async with App(collect, name="another", broker=default).running(), shop(store, default, send).running():
        await eventually(lambda: sorted(got) == [-7, 7])
    assert sql(store, "select * from mail") == []


async def test_messages_to_its_name_become_its_rows(store, default):
    @subscriber(TABLE)
    async def send(mail: Mail) -> None:
        raise AssertionError("it is paused")

    @subscriber("orders", publishes="mail", transactional=True)
    async def order(number: int) -> Mail:
        return Mail(number)

    by_name, by_table = Publisher[Mail]("mail"), Publisher[Mail](TABLE)
    app = shop(store, default, send, order, publishers=[by_name, by_table])
    await app.pause(send)
    async with app.running():
        await app.publish("mail", Mail(1))
        await app.publish_many("mail", [Mail(2)])
        await by_name.publish(Mail(3))
        await by_table.publish(Mail(4))
        await app.publish("orders", 5)
        web = SyncApp(shop(store, default, publishers=[Publisher[Mail](TABLE)]))
        with closing(sqlite3.connect(store, timeout=30, check_same_thread=False)) as connection:

            def in_transaction():
                connection.execute("begin immediate")
                web.publish("mail", Mail(6), using=connection)
                connection.commit()

            await asyncio.to_thread(in_transaction)
        await eventually(lambda: sql(store, "select number from mail order by 1") == [(n,) for n in range(1, 7)])


async def test_a_pause_before_the_start_outlasts_the_search_for_its_table(store, default):
    @subscriber(TABLE)
    async def send(mail: Mail) -> None: ...

    app = shop(store, default, send)
    await app.pause(send)
    async with app.running():
        assert [(each.broker, each.paused) for each in app.snapshot().subscribers if not each.is_relay] == [
            ("db", True)
        ]


async def test_its_dead_letters_reach_their_subscriber(store, default):
    got = []

    @subscriber(TABLE)
    async def send(mail: Mail) -> None:
        raise DeadLetter("no such address")

    @subscriber("mail.dead", group="archive")
    async def mourn(mail: Mail) -> None:
        got.append(mail.number)

    async with shop(store, default, send, mourn).running() as app:
        await app.publish("mail", Mail(1))
        await eventually(lambda: got == [1])


async def test_a_set_of_its_rows_is_followed_on_the_default_broker(store, default):
    sent, ended, jobs = [], [], Jobs("mail")

    @subscriber(TABLE)
    async def send(mail: Mail) -> None:
        sent.append(mail.number)

    @subscriber("mailed")
    async def mailed(finished: Finished[None]) -> None:
        ended.append(sorted(sent))

    async with shop(store, default, send, mailed, components=[jobs]).running():
        await jobs.publish_all("mail", [Mail(1), Mail(2)], then="mailed")
        await eventually(lambda: ended == [[1, 2]])


async def test_a_name_that_is_read_in_the_store_stays_there(store, default):
    @subscriber(TABLE, broker="db", publishes="sent")
    async def send(mail: Mail) -> int:
        return mail.number

    collect, got = collector("sent", broker="db")
    sql(store, "insert into mail (number) values (7)")
    async with shop(store, default, send, collect).running():
        await eventually(lambda: got == [7])


@pytest.mark.slow
@pytest.mark.parametrize("transactional", [False, True])
@pytest.mark.parametrize("broker", ["db", "default"])
async def test_a_publisher_names_the_broker_on_which_another_app_reads(store, default, broker, transactional):
    target = Publisher[int]("sent", broker=broker)

    @subscriber(TABLE, broker="db", publishes=target, transactional=transactional)
    async def send(mail: Mail, audit: Annotated[Publisher[int], target]) -> int:
        await audit.publish(-mail.number)
        return mail.number

    collect, got = collector("sent")
    sql(store, "insert into mail (number) values (7)")
    another = App(collect, name="another", broker=f"sqlite:///{store}" if broker == "db" else default)
    async with another.running(), shop(store, default, send).running() as app:
        await eventually(lambda: sorted(got) == [-7, 7])
        assert not app.build().warnings


async def test_a_table_with_a_named_broker_can_be_passed_on_under_its_name(store, default):
    @subscriber(TABLE, broker="db", publishes=Publisher("mail"))
    async def bridge(mail: Mail) -> int:
        return mail.number

    collect, got = collector("mail")
    sql(store, "insert into mail (number) values (7)")
    async with shop(store, default, bridge, collect).running():
        await eventually(lambda: got == [7])


@pytest.mark.parametrize(
    ("store_has_one", "options", "number"),
    [(False, {}, 7), (True, {"broker": "default"}, 7), (True, {"broker": "db"}, 8)],
)
async def test_a_table_is_read_where_it_is_or_where_the_code_says(tmp_path, store_has_one, options, number):
    got, store, other = [], tmp_path / "shop.db", tmp_path / "other.db"
    sql(other, MAIL)
    sql(other, "insert into mail (number) values (7)")
    if store_has_one:
        sql(store, MAIL)
        sql(store, "insert into mail (number) values (8)")

    @subscriber(TABLE, **options)
    async def send(mail: Mail) -> None:
        got.append(mail.number)

    async with shop(store, f"sqlite:///{other}", send).running():
        await eventually(lambda: got == [number])


@pytest.mark.slow
@pytest.mark.parametrize("use", ["subscriber", "publisher", "result"])
async def test_a_table_in_both_databases_is_refused_until_the_code_names_one(store, tmp_path, use):
    other = tmp_path / "other.db"
    sql(other, MAIL)

    def app(**options):
        async def send(mail: Mail) -> Mail:
            return mail

        if use == "publisher":
            return shop(store, f"sqlite:///{other}", publishers=[Publisher(TABLE, **options)])
        if use == "result":
            mark = subscriber("orders", publishes=Publisher(TABLE, **options))
        else:
            mark = subscriber(TABLE, **options)
        return shop(store, f"sqlite:///{other}", mark(send))

    with pytest.raises(ExceptionGroup, match=r"""table 'mail': both .* broker="default", or broker="db" for"""):
        async with app().running():
            pass
    inspected = app()
    inspected._ignore_refusals()
    for accepted in (app(broker="default"), app(broker="db"), inspected):
        async with accepted.running():
            pass


@pytest.mark.parametrize("options", [{}, {"broker": "db"}])
async def test_a_test_sees_the_result_on_the_default_broker(store, options):
    @subscriber(TABLE, publishes="sent", **options)
    async def send(mail: Mail) -> int:
        return mail.number

    collect, got = collector("sent")
    async with TestApp(shop(store, "redis://localhost", send, collect)) as test:
        await test.publish("mail", Mail(7), **options)
        await eventually(lambda: got == [7])


@pytest.mark.postgres
@pytest.mark.parametrize(
    "kind",
    [
        "mysql",
        *(pytest.param(one, marks=pytest.mark.repetition) for one in ("sqlite", "redis", "nats", "rabbit", "kafka")),
    ],
)
async def test_a_table_in_postgres_beside_each_broker(kind, request, tmp_path, database, migrated):
    name, table = f"sent-{os.urandom(4).hex()}", QueueTable("mail", id="id")

    @subscriber(table, publishes=name, transactional=True)
    async def send(mail: Mail) -> int:
        return mail.number

    connection = await asyncpg.connect(database.dsn)
    await connection.execute("create table mail (id serial primary key, number integer)")
    await connection.close()
    collect, got = collector(name)
    brokers = {"default": url_of(kind, request, tmp_path), "db": database.dsn}
    async with App(send, collect, name=name, store="db", brokers=brokers).running() as app:
        await app.publish("mail", Mail(7))
        await eventually(lambda: got == [7])


def test_a_table_that_the_default_database_cannot_serve_is_in_the_store():
    @subscriber(QueueTable("mail", id="id"))  # SQLite has no row locks
    async def send(mail: Mail) -> None: ...

    app = App(send, store="db", brokers={"default": "sqlite:///unused.db", "db": "postgres://127.0.0.1:1/unused"})
    assert app.build().subscribers[0].broker == "db"
