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


def build(default="queue", store="db", source="orders", ignore_refusals=False, **options):
    @subscriber(source, **options)
    async def ship(message: Message) -> None: ...

    brokers = {"default": URLS[default], "db": URLS["db"], "other": URLS["other"]}
    app = App(ship, name="shop", brokers=brokers, store=store)
    if ignore_refusals:
        app._ignore_refusals()
    return app.build()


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
        ("default", {"source": Wal("orders")}, ("default", False, "inbox")),
        ("db", {}, IN_STORE),
        ("db", {"broker": "db"}, ("db", True, "stamps")),
        ("other", {"default": "amqp", "store": None}, ("other", False, "inbox")),
        ("db", {"middleware": [Inbox()]}, IN_STORE),
        ("db", {"middleware": [Inbox(mode="claim")]}, IN_STORE),
    ],
)
def test_each_row(option, setup, expected):
    built = build(transactional=option, **setup)
    assert row_of(built) == expected
    assert built.subscribers[0].declaration.transactional == option


@pytest.mark.parametrize(
    ("option", "setting", "setup", "expected", "is_refused"),
    [
        *[("db", "true", {"default": default}, IN_STORE, True) for default in ("queue", "log", "amqp", "db")],
        ("db", "true", {"store": None}, IN_QUEUE, True),
        ("other", "true", {}, IN_QUEUE, True),
        ("default", "true", {}, IN_QUEUE, False),
        (False, "true", {}, IN_STORE, False),
        ("db", "false", {}, (None, False, None), False),
    ],
)
def test_the_setting_beside_the_option(option, setting, setup, expected, is_refused, monkeypatch):
    monkeypatch.setenv(SETTING, setting)
    assert row_of(build(transactional=option, ignore_refusals=is_refused, **setup)) == expected
    if is_refused:
        with pytest.raises(ExceptionGroup, match=f"overrides transactional={option!r}") as raised:
            build(transactional=option, **setup)
        monkeypatch.delenv(SETTING)
        advice = str(raised.value.exceptions[0]).rpartition("transactional=")[2].split()[0]
        advised = build(transactional=literal_eval(advice), **setup)
        assert setup == {"default": "db"} or row_of(advised) == expected  # one database under two names


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, "chained"),
        ({"timeout": 1}, "separate"),
        ({"store": "db"}, "chained"),
        ({"commit": SharedCommit()}, "shared"),
    ],
)
def test_the_commits(options, expected):
    built = build(transactional=True, **{"store": None, **options})
    assert built.subscribers[0].transaction.commits == expected


@pytest.mark.parametrize(
    ("option", "own_inboxes", "inboxes"), [(True, 0, 1), ("db", 0, 1), ("other", 0, 1), ("db", 1, 1), ("default", 0, 0)]
)
def test_a_commit_that_does_not_acknowledge_has_one_inbox(option, own_inboxes, inboxes):
    built = build(transactional=option, middleware=[Inbox()] * own_inboxes)
    assert len(built.subscribers[0].using.middleware) == inboxes
    shown = notable_guarantees(built.subscribers[0], built.brokers["default"], built.store)
    assert ("with an inbox" in shown["transactions"], "inbox" in shown) == (inboxes, inboxes)


def test_rows_without_ids_are_refused_where_only_an_inbox_stops_repeats():
    def build_reader(column=None, **options):
        return build(
            source=QueueTable("orders", id="id", message_id=column), broker="other", transactional="db", **options
        )

    with pytest.raises(ExceptionGroup, match="its rows have no message id"):
        build_reader()
    assert row_of(build_reader(middleware=[Inbox(key=lambda message: None)])) == IN_STORE
    assert row_of(build_reader("uid")) == IN_STORE


def test_an_inbox_under_another_name_of_the_database_is_refused():
    with pytest.raises(ExceptionGroup, match=r"write Inbox\('db'\)"):
        build(default="db", store=None, transactional="db", middleware=[Inbox()])


async def test_a_named_database_gets_the_writes_once(tmp_path):
    @subscriber("orders", transactional="db")
    async def ship(order: int, transaction: Transaction) -> None:
        await transaction.execute("create table if not exists shipped (id)")
        await transaction.execute("insert into shipped values (1)")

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


def event_of(message):
    return message.headers.get("event")


@pytest.mark.parametrize("option", ["db", True])
def test_no_inbox_by_id_is_added_beside_one_with_a_key(option):
    with pytest.raises(ExceptionGroup, match=r"add Inbox\('db', key=\)"):
        build(transactional=option, middleware=[Inbox("other", key=event_of)])
    for advised in Inbox("db", key=event_of), Inbox("db"):
        built = build(transactional=option, middleware=[advised, Inbox("other", key=event_of)])
        assert len(built.subscribers[0].using.middleware) == 2


@pytest.mark.parametrize(
    ("option", "store", "advised", "options"),
    [(True, "db", "default", {}), (True, "db", "default", {"mode": "claim"}), ("db", "default", "db", {"key": str})],
)
def test_no_claim_waits_for_the_write_lock_of_its_own_handler(option, store, advised, options, tmp_path):
    def build_with(inbox):
        @subscriber("orders", transactional=option, middleware=[inbox])
        async def ship(message: Message) -> None: ...

        return App(ship, name="shop", brokers=dict.fromkeys(["default", "db"], f"sqlite:///{tmp_path}/db")).build()

    with pytest.raises(ExceptionGroup, match=rf"write Inbox\('{advised}'\)"):
        build_with(Inbox(store, **options))
    build_with(Inbox(advised, **options))
