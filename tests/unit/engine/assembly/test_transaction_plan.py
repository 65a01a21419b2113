"""The tables of `plan_transaction`, through the build of an app."""

import sqlite3
from ast import literal_eval
from contextlib import closing

import pytest

from streamfw import App, Message, SharedCommit, subscriber
from streamfw.cli.guarantees import notable_guarantees
from streamfw.inbox import Inbox
from streamfw_postgres import QueueTable, Wal
from streamfw_sqlite import Transaction
from tests.helpers import eventually

SETTING = "STREAMFW_SUBSCRIBERS__SHIP__TRANSACTIONAL"
URLS = {
    "queue": "postgres://127.0.0.1:1/queues",
    "db": "postgres://127.0.0.1:1/shop",
    "other": "postgres://127.0.0.1:1/other",
    "log": "kafka://127.0.0.1:1",
    "amqp": "amqp://127.0.0.1:1",
}
IN_STORE = ("db", False, "inbox")
IN_QUEUE = ("default", True, "stamps")


def build(default="queue", store="db", source="orders", **options):
    @subscriber(source, **options)
    async def ship(message: Message) -> None: ...

    brokers = {"default": URLS[default], "db": URLS["db"], "other": URLS["other"]}
    return App(ship, name="shop", brokers=brokers, store=store).build()


def row_of(built):
    plan = built.subscribers[0].transaction
    return plan.database, plan.settles, plan.deduplication


@pytest.mark.parametrize(
    ("option", "setup", "expected"),
    [
        (False, {}, (None, False, None)),
        (True, {"store": None}, IN_QUEUE),
        (True, {"store": None, "default": "log"}, ("default", True, None)),
        (True, {"default": "amqp"}, IN_STORE),
        (True, {"default": "log"}, IN_STORE),
        (True, {}, IN_STORE),
        (True, {"default": "db"}, IN_QUEUE),
        (True, {"broker": "db"}, ("db", True, "stamps")),
        (True, {"broker": "other"}, ("other", True, "stamps")),
        (True, {"broker": "other", "source": Wal("orders")}, IN_STORE),
        (True, {"source": QueueTable("orders", id="id")}, IN_QUEUE),
        ("default", {}, IN_QUEUE),
        ("default", {"middleware": [Inbox("default")]}, ("default", True, "inbox")),
        ("default", {"source": Wal("orders")}, ("default", False, None)),
        ("db", {}, ("db", False, None)),
        ("db", {"middleware": [Inbox()]}, IN_STORE),
        ("db", {"middleware": [Inbox(mode="claim")]}, ("db", False, None)),
    ],
)
def test_each_row(option, setup, expected):
    built = build(transactional=option, **setup)
    assert row_of(built) == expected
    assert built.subscribers[0].declaration.transactional == option


@pytest.mark.parametrize(
    ("option", "setting", "setup", "expected", "warns"),
    [
        *[("db", "true", {"default": default}, IN_STORE, True) for default in ("queue", "log", "amqp", "db")],
        ("db", "true", {"store": None}, IN_QUEUE, True),
        ("other", "true", {}, IN_QUEUE, True),
        ("default", "true", {}, IN_QUEUE, False),
        (False, "true", {}, IN_STORE, False),
        ("db", "false", {}, (None, False, None), False),
    ],
)
def test_the_setting_beside_the_option(option, setting, setup, expected, warns, monkeypatch):
    monkeypatch.setenv(SETTING, setting)
    built = build(transactional=option, **setup)
    assert row_of(built) == expected
    assert [f"overrides transactional={option!r}" in text for text in built.warnings] == [True] * warns
    for text in built.warnings:
        advised = build(transactional=literal_eval(text.rpartition("=")[2].split()[0]), **setup)
        assert advised.warnings == []
        assert setup == {"default": "db"} or row_of(advised) == expected  # one database under two names


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, "chained"),
        ({"timeout": 1}, "separate"),
        ({"store": "db"}, "separate"),
        ({"commit": SharedCommit()}, "shared"),
    ],
)
def test_the_commits(options, expected):
    built = build(transactional=True, **{"store": None, **options})
    assert built.subscribers[0].transaction.commits == expected


@pytest.mark.parametrize(
    ("option", "inboxes", "lacks_inbox"), [(True, 0, False), ("db", 0, True), ("default", 0, True), ("db", 1, False)]
)
def test_check_says_that_a_named_database_gets_no_inbox(option, inboxes, lacks_inbox):
    built = build(transactional=option, middleware=[Inbox()] * inboxes)
    shown = notable_guarantees(built.subscribers[0], built.brokers["default"], built.store)
    assert ("no inbox" in shown["transactions"]) == lacks_inbox
    assert ("inbox" in shown) != lacks_inbox


async def test_the_name_of_the_store_with_the_setting_writes_there_once(tmp_path, monkeypatch):
    @subscriber("orders", transactional="db")
    async def ship(order: int, transaction: Transaction) -> None:
        await transaction.execute("create table if not exists shipped (id)")
        await transaction.execute("insert into shipped values (1)")

    monkeypatch.setenv(SETTING, "true")
    app = App(
        ship,
        name="default",
        brokers={name: f"sqlite:///{tmp_path}/{name}.db" for name in ("default", "db")},
        store="db",
    )
    async with app.running():
        for _ in range(2):
            await app.publish("orders", 1, message_id="a")
        await eventually(lambda: app.snapshot().subscribers[0].counters["acked"] == 2)
    with closing(sqlite3.connect(tmp_path / "db.db")) as store:
        assert store.execute("select id from shipped").fetchall() == [(1,)]
